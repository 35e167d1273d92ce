//! Describes the endpoints as an [`OpenAPI` 3.1](https://spec.openapis.org/oas/v3.1.0) document.

use serde_json::{Value, json};

use super::endpoints::{Endpoint, SECTIONS};
use super::parameter::{Kind, Parameter};
use super::response::FAILURES;
use super::schemas;

const INTRODUCTION: &str = "Administers a Corelane cluster through any of its nodes. Each operation runs a CLI \
    command with the caller's permissions. Responses can have more members than this document lists; only the \
    listed ones are stable.";

pub(super) fn document(requires_login: bool) -> Value {
    let mut paths = json!({});
    for (tag, endpoints) in SECTIONS {
        for endpoint in *endpoints {
            paths[endpoint.path()][endpoint.method().to_lowercase()] = operation(tag, endpoint);
        }
    }
    let failures = FAILURES.iter().map(|(_, name, meaning)| (*name, response(meaning, "Error")));
    json!({
        "openapi": "3.1.0",
        "info": { "title": "Corelane admin API", "version": env!("CARGO_PKG_VERSION"), "description": INTRODUCTION },
        "security": if requires_login { json!([{ "basic": [] }, { "bearer": [] }]) } else { json!([]) },
        "paths": paths,
        "components": {
            "schemas": schemas::components(),
            "responses": failures.collect::<Value>(),
            "securitySchemes": {
                "basic": { "type": "http", "scheme": "basic" },
                "bearer": { "type": "http", "scheme": "bearer", "bearerFormat": "JWT" },
            },
        },
    })
}

fn operation(tag: &str, endpoint: &Endpoint) -> Value {
    let failures = FAILURES.iter().map(|(status, name, _)| {
        (status.to_string(), json!({ "$ref": format!("#/components/responses/{name}") }))
    });
    let success = (endpoint.status().to_string(), response("The request succeeded.", endpoint.response));
    let in_url =
        endpoint.parameters.iter().filter(|parameter| endpoint.is_in_path(parameter) || !endpoint.has_body());
    let mut operation = json!({
        "operationId": endpoint.id,
        "tags": [tag],
        "summary": endpoint.summary,
        "parameters": in_url.map(|parameter| url_parameter(endpoint, parameter)).collect::<Value>(),
        "responses": failures.chain([success]).collect::<Value>(),
    });
    // The HTTP server sends this response itself, without a body.
    operation["responses"]["414"] = json!({ "description": "The URL is too long." });
    if endpoint.command.is_empty() {
        operation["security"] = json!([]);
    } else {
        operation["description"] = format!("Runs `corelane {}`.", endpoint.command).into();
    }
    if endpoint.has_body() {
        operation["requestBody"] = request_body(endpoint);
    }
    operation
}

fn url_parameter(endpoint: &Endpoint, parameter: &Parameter) -> Value {
    let mut described = json!({
        "name": parameter.name,
        "in": if endpoint.is_in_path(parameter) { "path" } else { "query" },
        "required": parameter.is_required,
        "description": parameter.description,
        "schema": parameter.kind.schema(),
    });
    if matches!(parameter.kind, Kind::SomeOf(_)) {
        (described["style"], described["explode"]) = ("form".into(), false.into());
    }
    described
}

fn request_body(endpoint: &Endpoint) -> Value {
    let required: Vec<_> =
        endpoint.inputs().filter(|input| input.is_required).map(|input| input.name).collect();
    let properties = endpoint.inputs().map(|input| {
        let mut schema = input.kind.schema();
        schema["description"] = input.description.into();
        (input.name, schema)
    });
    let schema = json!({
        "type": "object",
        "properties": properties.collect::<Value>(),
        "required": required,
        "additionalProperties": false,
    });
    json!({ "required": !required.is_empty(), "content": { "application/json": { "schema": schema } } })
}

fn response(description: &str, type_name: &str) -> Value {
    json!({ "description": description, "content": { "application/json": { "schema": schemas::of_body(type_name) } } })
}

#[cfg(test)]
mod tests {
    use std::fmt::Write as _;

    use crate::api::endpoints;

    const PAGE: &str = "docs/reference/admin-api.md";
    const BEGIN: &str = "<!-- begin generated endpoints -->";
    const END: &str = "<!-- end generated endpoints -->";

    #[test]
    fn admin_api_page_is_up_to_date() {
        let mut table = "| Endpoint | Command |\n|---|---|\n".to_owned();
        for endpoint in endpoints::all() {
            let (method, path) = (endpoint.method(), endpoint.path());
            let command =
                if endpoint.command.is_empty() { String::new() } else { format!("`{}`", endpoint.command) };
            writeln!(table, "| `{method} {path}` | {command} |").unwrap();
        }
        let page = golden::read_page(PAGE);
        let (before, rest) = page.split_once(BEGIN).expect(BEGIN);
        let (_, after) = rest.split_once(END).expect(END);
        golden::assert_page(PAGE, &format!("{before}{BEGIN}\n\n{table}\n{END}{after}"));
    }
}

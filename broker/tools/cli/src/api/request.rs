//! Finds the endpoint of a request, validates its parameters, and builds its command.

use percent_encoding::percent_decode_str;
use serde_json::{Map, Value};

use super::endpoints::{self, Endpoint};
use super::parameter::CommandLine;
use super::response::Response;
use crate::args::user::UserCommand;
use crate::args::{Args, Command};

/// An endpoint, and a path that it matches.
pub(super) struct Route<'a> {
    pub(super) endpoint: &'static Endpoint,
    path: &'a str,
}

impl<'a> Route<'a> {
    /// Fails with 404 or 405.
    pub(super) fn find(method: &str, path: &'a str) -> Result<Self, Response> {
        let method = if method == "HEAD" { "GET" } else { method };
        let matching: Vec<_> = endpoints::all().filter(|endpoint| is_match(endpoint.path(), path)).collect();
        if let Some(endpoint) = matching.iter().copied().find(|endpoint| endpoint.method() == method) {
            return Ok(Self { endpoint, path });
        }
        if matching.is_empty() {
            return Err(Response::failure(404, "unknown path; GET /v1/openapi.json lists the endpoints"));
        }
        let allowed = matching.iter().map(|endpoint| endpoint.method()).collect::<Vec<_>>().join(", ");
        Err(Response::failure(405, format!("this path supports only {allowed}"))
            .with_header("allow", &allowed))
    }

    /// Returns the command for a query string and a body. Fails with 400.
    pub(super) fn command(&self, query: &str, body: &str) -> Result<Command, Response> {
        let values = self.values(query, body);
        values.and_then(|values| self.build(&values)).map_err(|message| Response::failure(400, message))
    }

    /// Collects the parameters. An unknown or misplaced one is an error, because it may be a misspelled `dry_run`.
    fn values(&self, query: &str, body: &str) -> Result<Map<String, Value>, String> {
        let endpoint = self.endpoint;
        let find = |name: &str| {
            endpoint.inputs().find(|parameter| parameter.name == name).ok_or_else(|| {
                let names: Vec<_> = endpoint.inputs().map(|parameter| parameter.name).collect();
                format!("unknown parameter {name:.100}; this endpoint accepts [{}]", names.join(", "))
            })
        };
        let mut values: Map<String, Value> = serde_json::from_str(if body.is_empty() { "{}" } else { body })
            .map_err(|error| format!("the body is not a JSON object: {:.200}", error.to_string()))?;
        if endpoint.has_body() && !query.is_empty() {
            return Err(format!(
                "{} takes its parameters in a JSON body, not in the query",
                endpoint.method()
            ));
        }
        if !endpoint.has_body() && !values.is_empty() {
            return Err(format!("{} takes its parameters in the query, not in a body", endpoint.method()));
        }
        values.keys().try_for_each(|name| find(name).map(drop))?;
        for pair in query.replace('+', " ").split_terminator('&') {
            let (name, text) = pair.split_once('=').unwrap_or((pair, ""));
            let parameter = find(name)?;
            if values.insert(name.to_owned(), parameter.kind.parse(&decode(text)?)).is_some() {
                return Err(format!("the parameter {name} is repeated"));
            }
        }
        for (pattern, segment) in endpoint.path().split('/').zip(self.path.split('/')) {
            let name = pattern.strip_prefix('{').and_then(|rest| rest.strip_suffix('}'));
            if let Some(parameter) = endpoint.parameters.iter().find(|parameter| Some(parameter.name) == name)
            {
                values.insert(parameter.name.to_owned(), parameter.kind.parse(&decode(segment)?));
            }
        }
        Ok(values)
    }

    fn build(&self, values: &Map<String, Value>) -> Result<Command, String> {
        let mut line = CommandLine::default();
        for parameter in self.endpoint.parameters {
            match values.get(parameter.name) {
                Some(value) if parameter.kind.accepts(value) => parameter.append(value, &mut line),
                None if !parameter.is_required => {}
                _ => {
                    return Err(format!(
                        "the parameter {} must be {}",
                        parameter.name,
                        parameter.kind.expected()
                    ));
                }
            }
        }
        let [options, positionals] =
            [&line.options, &line.positionals].map(|words| words.iter().map(String::as_str));
        let words = self.endpoint.command.split(' ').chain(options).chain(["--"]).chain(positionals);
        let mut command = Args::parse_words(words)?.command.ok_or("the endpoint has no command")?;
        if let Command::User(noun) = &mut command
            && let UserCommand::Create(args) | UserCommand::Password { args, .. } = &mut noun.verb
        {
            args.password = line.password;
        }
        Ok(command)
    }
}

fn is_match(template: &str, path: &str) -> bool {
    let (patterns, segments) = (template.split('/'), path.split('/'));
    patterns.clone().count() == segments.clone().count()
        && patterns
            .zip(segments)
            .all(|(pattern, segment)| pattern == segment || (pattern.starts_with('{') && !segment.is_empty()))
}

fn decode(text: &str) -> Result<String, &'static str> {
    percent_decode_str(text).decode_utf8().map(Into::into).map_err(|_| "the URL is not valid UTF-8")
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;

    #[test]
    fn every_parameter_is_an_argument_of_its_command() {
        let mut root = Args::command();
        root.build();
        for endpoint in endpoints::all().filter(|endpoint| !endpoint.command.is_empty()) {
            let (flags, names): (Vec<_>, Vec<_>) =
                endpoint.command.split(' ').partition(|word| word.starts_with('-'));
            let command = names.iter().fold(&root, |parent, name| parent.find_subcommand(name).unwrap());
            let mut line = CommandLine::default();
            for parameter in endpoint.parameters {
                parameter.append(&Value::from(""), &mut line);
            }
            assert!(line.positionals.len() <= command.get_positionals().count(), "{}", endpoint.id);
            for option in line.options.iter().map(String::as_str).chain(flags) {
                let long = option.trim_start_matches('-').split('=').next();
                assert!(
                    command.get_arguments().any(|known| known.get_long() == long),
                    "{}: {option}",
                    endpoint.id
                );
            }
        }
    }
}

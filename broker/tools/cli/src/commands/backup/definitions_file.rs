//! `corelane backup export` and `import`. The file has one definition per line, so that it can be compared and edited.

use std::fs::OpenOptions;
use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

use broker_client::client_settings;
use broker_client::connection::Connection;
use broker_client::error::CliError;
use broker_client::input;
use broker_client::output::{self, pluralize};
use broker_operations::backup::{Export, Import, Imported};
use broker_operations::to_json;
use serde_json::Value;

use crate::operation;

/// The member that identifies the file, and holds the version of its format.
const FORMAT_KEY: &str = "corelane_definitions";
const FORMAT: u32 = 1;
/// The number of definitions in one request.
const PAGE_DEFINITIONS: usize = 100;

pub(crate) fn export(path: Option<&Path>) -> Result<(), CliError> {
    let lines = operation::call(&Export {}, "export the definitions")?;
    let text = format!("{{\"{FORMAT_KEY}\":{FORMAT},\"definitions\":[\n{}\n]}}\n", lines.join(",\n"));
    let Some(path) = path.filter(|path| *path != Path::new("-")) else {
        return output::write(text.as_bytes());
    };
    let file = OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(path);
    file.and_then(|mut file| file.write_all(text.as_bytes())).map_err(CliError::for_file(path))?;
    output::print_message(&format!("exported {} definitions to {}", lines.len(), path.display()))
}

pub(crate) fn import(path: &Path) -> Result<(), CliError> {
    let text = input::read_text(Some(path).filter(|path| *path != Path::new("-")))?;
    let file: Value = serde_json::from_str(&text)
        .map_err(|error| CliError::Usage(format!("{} is not JSON: {error}", path.display())))?;
    let definitions = file["definitions"].as_array().filter(|_| file[FORMAT_KEY] == FORMAT).ok_or_else(|| {
        CliError::Usage(format!(
            "{} is not in the format of `corelane backup export`; for RabbitMQ's definitions, use `corelane amqp definitions import`",
            path.display()
        ))
    })?;
    let mut connection = Connection::open(client_settings::server())?;
    let mut total = Imported::default();
    // The first pass keeps a malformed file from being imported in part.
    for parse_only in [true, false] {
        for page in definitions.chunks(PAGE_DEFINITIONS) {
            let request = Import { definitions: page.to_vec(), parse_only };
            if let Some(imported) = operation::call_on(&mut connection, &request, "import the definitions")? {
                total.created += imported.created;
                total.existing += imported.existing;
                total.rejected.extend(imported.rejected.iter().map(|reason| output::sanitize(reason)));
            }
        }
    }
    output::print(&to_json(&total), |_| {
        let (created, existing) = (pluralize(total.created, "definition"), total.existing);
        let verb = if existing == 1 { "was" } else { "were" };
        format!("created {created}; {existing} already existed and {verb} not changed\n")
    })?;
    if total.rejected.is_empty() {
        return Ok(());
    }
    Err(CliError::Failed(format!("these definitions were rejected:\n{}", total.rejected.join("\n"))))
}

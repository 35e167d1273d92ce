//! `corelane backup export` and `import`.

use std::fs::OpenOptions;
use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

use broker_client::connection::Connection;
use broker_client::error::CliError;
use broker_client::output::{self, pluralize};
use broker_client::{client_settings, operation};
use broker_operations::backup::{Export, Import, Imported};
use broker_operations::to_json;

use super::definition::{Definition, HASHES};
use super::file;

/// The number of definitions in one request that changes the cluster.
pub(super) const PAGE_DEFINITIONS: usize = 100;

/// Writes the cluster's definitions to a file, or else to standard output. The file's extension selects YAML.
pub fn export(path: Option<&Path>, has_secrets: bool) -> Result<(), CliError> {
    let mut definitions =
        fetch(&mut Connection::open(client_settings::server())?, &Export { old_passwords: false })?;
    for definition in definitions.iter_mut().filter(|_| !has_secrets) {
        definition.fields.retain(|name, _| !HASHES.contains(&name.as_str()));
    }
    let is_yaml = path.and_then(Path::extension).is_some_and(|it| it == "yaml" || it == "yml");
    let text = file::render(&definitions, is_yaml);
    let Some(path) = path.filter(|path| *path != Path::new("-")) else {
        return output::write(text.as_bytes());
    };
    let file = OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(path);
    file.and_then(|mut file| file.write_all(text.as_bytes())).map_err(CliError::for_file(path))?;
    output::print_message(&format!("exported {} definitions to {}", definitions.len(), path.display()))
}

/// Creates the definitions of a file that the cluster lacks, in the file's order.
pub fn import(path: &Path) -> Result<(), CliError> {
    let mut definitions = file::read(path)?;
    file::hash_passwords(
        definitions.iter_mut().filter(|it| it.kind() == "user").map(|it| (it, None)).collect(),
    )?;
    let definitions = definitions.iter().map(|it| it.to_broker().map_err(CliError::Usage));
    let definitions: Vec<_> = definitions.collect::<Result<_, _>>()?;
    let mut connection = Connection::open(client_settings::server())?;
    let mut total = Imported::default();
    // The first pass keeps a file with fields that this broker lacks from being imported in part.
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
    if total.existing > 0 {
        output::note("an import does not compare or update what exists; `corelane apply` does");
    }
    if total.rejected.is_empty() {
        return Ok(());
    }
    Err(CliError::Failed(format!("these definitions were rejected:\n{}", total.rejected.join("\n"))))
}

/// Returns all definitions of the cluster, which takes one request.
pub(super) fn fetch(connection: &mut Connection, request: &Export) -> Result<Vec<Definition>, CliError> {
    let lines = operation::call_on(connection, request, "export the definitions")?;
    let definitions = lines.iter().map(|line| Definition::from_broker(serde_json::from_str(line).ok()?));
    definitions
        .collect::<Option<_>>()
        .ok_or_else(|| CliError::Protocol("a definition is of an unknown kind; upgrade this tool".to_owned()))
}

//! Rewrites those spellings of rpk and Kafka's tools that a plain option alias cannot express.

use std::ffi::OsString;

/// Returns the command line, including the program name, in Corelane's own spelling.
///
/// - `topic produce` and `topic consume` (rpk) become `produce` and `consume`.
/// - `--topic NAME` and `--group ID` (Kafka's tools) become the positional argument.
/// - In `topic alter`, `-s KEY=VALUE` (rpk) becomes `--config KEY=VALUE`. An address never contains `=`, so
///   `-s HOST:PORT` still selects the server.
pub fn normalize(arguments: impl IntoIterator<Item = OsString>) -> Vec<OsString> {
    let mut arguments: Vec<_> = arguments.into_iter().collect();
    let word = |arguments: &[OsString], index: usize| {
        arguments.get(index).and_then(|word| word.to_str()).unwrap_or_default().to_owned()
    };
    if word(&arguments, 1) == "topic" && ["produce", "consume"].contains(&word(&arguments, 2).as_str()) {
        arguments.remove(1);
    }
    let command = word(&arguments, 1);
    let name_options: &[&str] = match command.as_str() {
        "topic" | "produce" | "consume" | "search" => &["--topic", "-t"],
        "group" => &["--group"],
        _ => return arguments,
    };
    let is_alter = command == "topic" && word(&arguments, 2).starts_with("alter");
    let mut index = 2;
    while index < arguments.len() && arguments[index] != "--" {
        let (current, next) = (word(&arguments, index), word(&arguments, index + 1));
        let (option, inline) = current.split_once('=').map_or((&*current, None), |(a, b)| (a, Some(b)));
        if name_options.contains(&option) && (inline.is_some() || !next.is_empty()) {
            arguments.drain(index..=index + usize::from(inline.is_none()));
            // The topic of `produce` precedes its files.
            arguments.insert(if command == "produce" { 2 } else { index }, inline.unwrap_or(&next).into());
        } else if is_alter && current == "-s" && next.contains('=') {
            arguments[index] = "--config".into();
        }
        index += 1;
    }
    arguments
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rewrites_spellings_of_other_tools() {
        for (given, expected) in [
            ("topic consume a -n 1", "consume a -n 1"),
            ("produce file --topic a", "produce a file"),
            ("consume --topic=a --group g", "consume a --group g"),
            ("topic create --topic a -p 2", "topic create a -p 2"),
            ("group reset --group g --topic a", "group reset g --topic a"),
            ("topic alter a -s k=v -s host:1", "topic alter a --config k=v -s host:1"),
            ("topic delete -- --topic a", "topic delete -- --topic a"),
            ("acl list --topic a", "acl list --topic a"),
            ("consume --topic", "consume --topic"),
        ] {
            let line = format!("corelane {given}");
            let normalized = normalize(line.split(' ').map(OsString::from));
            assert_eq!(normalized[1..], expected.split(' ').collect::<Vec<_>>(), "{given}");
        }
    }
}

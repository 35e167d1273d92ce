//! Rewrites those spellings of rpk and Kafka's tools that a plain option alias cannot express.

use std::ffi::OsString;

/// Returns the command line, including the program name, in Corelane's own spelling.
///
/// Kafka's tools name their subject with an option, such as `--topic orders`, where Corelane takes a
/// positional argument. rpk has `produce` and `consume` under `topic`.
pub fn normalize(arguments: impl IntoIterator<Item = OsString>) -> Vec<OsString> {
    let mut words: Vec<_> = arguments.into_iter().collect();
    let literal = words.split_off(words.iter().position(|word| word == "--").unwrap_or(words.len()));
    if word(&words, 1) == "topic" && ["produce", "consume"].contains(&word(&words, 2)) {
        words.remove(1);
    }
    match word(&words, 1) {
        "produce" | "consume" | "search" => {
            // The topic of `produce` precedes its files.
            let topics = take(&mut words, &["--topic", "-t"]);
            words.splice(2..2, topics.into_iter().map(OsString::from));
            // In rpk, `json` is the name of a format.
            let is_json = |pair: &[OsString]| (pair[0] == "-f" || pair[0] == "--format") && pair[1] == "json";
            if let Some(index) = words.windows(2).position(is_json).filter(|_| words[1] != "produce") {
                words.splice(index..index + 2, ["--json".into()]);
            }
        }
        "topic" => {
            let topics = take(&mut words, &["--topic", "-t"]);
            insert_after_subcommand(&mut words, topics);
            for (option, replacement) in [("--add-config", "--config"), ("--delete-config", "--unset")] {
                let entries = take_list(&mut words, option);
                words.extend(entries.iter().map(|entry| format!("{replacement}={entry}").into()));
            }
            // In rpk, `-s` is `--set` here. An address never contains `=`, so `-s HOST:PORT` keeps its meaning.
            for index in 3..words.len() {
                if word(&words, 2).starts_with("alter")
                    && words[index] == "-s"
                    && word(&words, index + 1).contains('=')
                {
                    words[index] = "--config".into();
                }
            }
        }
        "group" => {
            let groups = take(&mut words, &["--group"]);
            insert_after_subcommand(&mut words, groups);
        }
        "config" => normalize_config(&mut words),
        "acl" => normalize_acl(&mut words),
        _ => {}
    }
    words.extend(literal);
    words
}

/// Rewrites the options of `kafka-configs.sh`.
fn normalize_config(words: &mut Vec<OsString>) {
    let mut rewritten = words.clone();
    let target = match (
        &take(&mut rewritten, &["--entity-type"])[..],
        &take(&mut rewritten, &["--entity-name"])[..],
    ) {
        ([], []) => None,
        ([kind], []) if kind == "brokers" => None,
        ([kind], [name]) => Some(format!("--{}={name}", kind.trim_end_matches('s'))),
        // Any other combination has no equivalent, and the parser reports the unknown option.
        _ => return,
    };
    rewritten.retain(|word| word != "--entity-default");
    let option = if word(words, 2) == "unset" { "--delete-config" } else { "--add-config" };
    let entries = take_list(&mut rewritten, option);
    rewritten.extend(entries.into_iter().map(OsString::from));
    rewritten.extend(target.map(OsString::from));
    *words = rewritten;
}

/// Rewrites the options of `kafka-acls.sh`. `--allow-principal` and `--deny-principal` are accepted only with the
/// matching subcommand, so that they cannot create a rule with the opposite effect.
fn normalize_acl(words: &mut Vec<OsString>) {
    let mut rewritten = words.clone();
    let option = match word(words, 2) {
        "allow" => "--allow-principal",
        "deny" => "--deny-principal",
        _ => "--principal",
    };
    let [principal] = &take(&mut rewritten, &[option])[..] else { return };
    let operations = take(&mut rewritten, &["--operation"]).join(",");
    let user = principal.strip_prefix("User:").unwrap_or(principal);
    let positional = [user, &operations].into_iter().filter(|word| !word.is_empty());
    insert_after_subcommand(&mut rewritten, positional);
    *words = rewritten;
}

/// Inserts the first positional arguments of a command such as `topic create`. If connection options precede
/// the subcommand, its position is unknown and the arguments go last.
fn insert_after_subcommand(words: &mut Vec<OsString>, values: impl IntoIterator<Item = impl Into<OsString>>) {
    let index = if word(words, 2).starts_with('-') { words.len() } else { words.len().min(3) };
    words.splice(index..index, values.into_iter().map(Into::into));
}

fn word(words: &[OsString], index: usize) -> &str {
    words.get(index).and_then(|word| word.to_str()).unwrap_or_default()
}

/// Removes each occurrence of the options, as `--name value` or `--name=value`, and returns the values.
fn take(words: &mut Vec<OsString>, options: &[&str]) -> Vec<String> {
    let (mut values, mut index) = (Vec::new(), 2);
    while index < words.len() {
        let (option, value, len) = match word(words, index).split_once('=') {
            Some((option, value)) => (option, value, 1),
            None => (word(words, index), word(words, index + 1), 2),
        };
        if options.contains(&option) && !value.is_empty() && !value.starts_with('-') {
            values.push(value.to_owned());
            words.drain(index..index + len);
        } else {
            index += 1;
        }
    }
    values
}

/// Like [`take`], but splits the values at commas, except within the brackets of a list such as `[a,b]`.
fn take_list(words: &mut Vec<OsString>, option: &str) -> Vec<String> {
    let mut is_in_brackets = false;
    let is_separator = |char: char| {
        is_in_brackets = char == '[' || (is_in_brackets && char != ']');
        char == ',' && !is_in_brackets
    };
    let list = take(words, &[option]).join(",");
    list.split(is_separator)
        .filter(|entry| !entry.is_empty())
        .map(|entry| entry.replace(['[', ']'], ""))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rewrites_spellings_of_other_tools() {
        for (given, expected) in [
            ("topic consume a -n 1", "consume a -n 1"),
            ("consume a -f json", "consume a --json"),
            ("topic alter a --add-config x=1,y=[2,3]", "topic alter a --config=x=1 --config=y=2,3"),
            ("produce file --topic a", "produce a file"),
            ("consume --topic=a --group g", "consume a --group g"),
            ("topic create --topic a -p 2", "topic create a -p 2"),
            ("group reset --group g --topic a", "group reset g --topic a"),
            (
                "config set --entity-type topics --entity-name a --add-config x=[1,2],y=3",
                "config set x=1,2 y=3 --topic=a",
            ),
            ("config get --entity-type topics", "config get --entity-type topics"),
            (
                "acl allow --allow-principal User:pat --operation Read --operation Write --topic a",
                "acl allow pat Read,Write --topic a",
            ),
            ("acl allow --deny-principal User:pat", "acl allow --deny-principal User:pat"),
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

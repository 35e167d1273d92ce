//! A parsed command line, together with its options as the name-value pairs that are stored in the run file.

use clap::parser::ValueSource;
use clap::{ArgMatches, CommandFactory as _, FromArgMatches as _};

use super::{Arguments, Command, OutputArgs};
use crate::report::{Rows, Value};

/// A parsed command and its options.
#[derive(Debug)]
pub(crate) struct Invocation {
    pub(crate) output: OutputArgs,
    pub(crate) command: Command,
    /// All options of the command, including defaults, with `-` in names replaced by `_`.
    pub(crate) settings: Rows,
    /// The command line without the global options, and with each value as `--NAME=VALUE`.
    pub(crate) argv: Vec<String>,
}

impl Invocation {
    /// Parses a command line whose first element is the program name.
    pub(crate) fn parse(argv: &[String]) -> Result<Self, clap::Error> {
        let matches = Arguments::command().try_get_matches_from(argv).or_else(|error| {
            // In `--json produce` and `scenario --json spike.toml`, the word after `--json` is not an output
            // file. Retry with `--json` as a plain flag.
            let as_flag = argv.iter().map(|word| if word == "--json" { "--json=-" } else { word });
            Arguments::command().try_get_matches_from(as_flag).map_err(|_| error)
        })?;
        let arguments = Arguments::from_arg_matches(&matches)?;
        let of_command = |(name, matches)| (settings(name, matches), plain_argv(name, matches));
        let (settings, argv) = matches.subcommand().map(of_command).unwrap_or_default();
        Ok(Self { output: arguments.output, command: arguments.command, settings, argv })
    }
}

/// Returns each subcommand's name and options. An option is its long name and whether it takes a value.
pub(crate) fn commands_and_options() -> Vec<(String, Vec<(String, bool)>)> {
    let options = |command: &clap::Command| {
        let named = command.get_arguments().filter_map(|argument| {
            let name = argument.get_long()?.to_owned();
            Some((name, argument.get_action().takes_values()))
        });
        named.collect()
    };
    let arguments = Arguments::command();
    arguments.get_subcommands().map(|command| (command.get_name().to_owned(), options(command))).collect()
}

/// Returns the long names of the commands' options whose value is a file.
pub(crate) fn file_options() -> Vec<String> {
    let arguments = Arguments::command();
    let options = arguments.get_subcommands().flat_map(clap::Command::get_arguments);
    let files = options.filter(|option| option.get_value_names().is_some_and(|names| names == ["FILE"]));
    files.filter_map(|option| option.get_long().map(str::to_owned)).collect()
}

/// Rebuilds the command line of subcommand `name` from the options that were given.
fn plain_argv(name: &str, matches: &ArgMatches) -> Vec<String> {
    let arguments = Arguments::command();
    let mut argv = vec!["loadgen".to_owned(), name.to_owned()];
    for option in arguments.find_subcommand(name).into_iter().flat_map(clap::Command::get_arguments) {
        let id = option.get_id().as_str();
        let is_given = matches.value_source(id) == Some(ValueSource::CommandLine);
        let Some(long) = option.get_long().filter(|_| is_given) else { continue };
        if option.get_action().takes_values() {
            let values = matches.get_raw(id).into_iter().flatten();
            argv.extend(values.map(|value| format!("--{long}={}", value.display())));
        } else {
            argv.push(format!("--{long}"));
        }
    }
    argv
}

/// Collects the value of every option of subcommand `name`, including defaults.
fn settings(name: &str, matches: &ArgMatches) -> Rows {
    let arguments = Arguments::command();
    let Some(command) = arguments.find_subcommand(name) else { return Rows::default() };
    let setting = |argument: &clap::Arg| {
        let values = matches.get_raw(argument.get_id().as_str());
        let values: Vec<String> =
            values.into_iter().flatten().map(|value| value.to_string_lossy().into_owned()).collect();
        let value = if values.is_empty() { Value::None } else { Value::infer(&values.join(",")) };
        let option_name = argument.get_long().unwrap_or(argument.get_id().as_str());
        (option_name.replace('-', "_"), value)
    };
    Rows(command.get_arguments().map(setting).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(line: &str) -> Invocation {
        Invocation::parse(&line.split_whitespace().map(str::to_owned).collect::<Vec<_>>()).unwrap()
    }

    #[test]
    fn settings_include_all_options_and_defaults() {
        let line =
            "loadgen produce --rate 500 --topic-config a=b --topic-config c=d --idempotent --seed 5 --json x";
        let invocation = parse(line);
        let get = |name: &str| {
            invocation.settings.0.iter().find(|(known, _)| known == name).map(|(_, value)| value)
        };
        assert_eq!(get("rate"), Some(&Value::Count(500)));
        assert_eq!(get("topic_config"), Some(&Value::Text("a=b,c=d".to_owned())));
        assert_eq!(get("idempotent"), Some(&Value::Flag(true)));
        assert_eq!(get("linger_ms"), Some(&Value::Count(0)));
        assert_eq!(get("size"), Some(&Value::Text("fixed:1024".to_owned())));
        assert_eq!(get("partitions"), Some(&Value::None));
        assert_eq!(get("server"), Some(&Value::Text("127.0.0.1:9092".to_owned())));
        assert!(get("seed").is_none() && get("json").is_none() && get("help").is_none());
        assert_eq!(invocation.output.seed, Some(5));
    }

    #[test]
    fn argv_repeats_the_command_without_global_options() {
        let invocation = parse("loadgen produce -s b:1 --pin 0,1 --idempotent --acks=-1 --json x --worker a");
        assert_eq!(
            invocation.argv.join(" "),
            "loadgen produce --server=b:1 --pin=0 --pin=1 --acks=-1 --idempotent"
        );
    }

    #[test]
    fn options_are_listed_per_command() {
        let commands = commands_and_options();
        let (_, consume) = commands.iter().find(|(name, _)| name == "consume").unwrap();
        assert!(
            consume.contains(&("from".to_owned(), true))
                && consume.contains(&("check-crcs".to_owned(), false))
        );
        assert!(!consume.iter().any(|(name, _)| name == "json" || name == "help"));
    }

    #[test]
    fn option_aliases_are_equivalent() {
        for words in [
            "-s b:1 -f end",
            "--server b:1 --from end",
            "--bootstrap-server b:1 -f end",
            "--bootstrap b:1 --from latest",
        ] {
            let Command::Consume(args) = parse(&format!("loadgen consume {words}")).command else {
                panic!("{words}")
            };
            assert_eq!(
                (args.target.cluster.bootstrap.as_str(), args.from),
                ("b:1", crate::args::StartPosition::End)
            );
        }
    }

    #[test]
    fn json_is_a_flag_unless_followed_by_a_file() {
        for line in ["produce --json", "produce --json --rate 5", "--json produce", "scenario --json a.toml"]
        {
            assert!(parse(&format!("loadgen {line}")).output.prints_json(), "{line}");
        }
        for line in ["produce --json x", "--json x produce", "scenario --json x a.toml"] {
            assert_eq!(parse(&format!("loadgen {line}")).output.json, Some("x".into()), "{line}");
        }
    }
}

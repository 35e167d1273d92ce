//! Builds the commands that messages suggest. Clients choose the names in them, and operators paste them.
//!
//! A command is one line without control characters. A POSIX shell passes each name as one unchanged argument, which the
//! CLI cannot take for an option. The console does the same in `call.js`.
#![forbid(unsafe_code)]

use std::fmt;

/// Defines the variable from which [`quote`] takes a newline. A command substitution drops final newlines, hence the dot.
const DEFINE_NEWLINE: &str = r"nl=$(printf '\n.'); ";
const NEWLINE: &str = r#""${nl%.}""#;
/// Replaces a command with a NUL. A shell would drop that character, and so name another object.
const IMPOSSIBLE: &str = "# no command can take this name, because it contains a NUL character";

/// A command with names in it. Its `Display` form is for a shell.
#[derive(Debug, Clone)]
#[must_use]
pub struct CommandLine {
    start: Vec<Word>,
    names: Vec<Word>,
    options: Vec<Word>,
}

/// One argument, which consists of text from the source code and then of a name, if it has one.
#[derive(Debug, Clone)]
struct Word {
    fixed: String,
    name: Option<String>,
}

impl CommandLine {
    /// Starts a command with the program and its subcommands, such as `corelane group delete`.
    pub fn new(start: &'static str) -> Self {
        Self { start: Word::split(start).collect(), names: Vec::new(), options: Vec::new() }
    }

    /// Adds a positional argument.
    pub fn name(mut self, name: impl fmt::Display) -> Self {
        self.names.push(Word::named(name.to_string()));
        self
    }

    /// Adds a long option, such as `--vhost`, with its value.
    pub fn option(mut self, option: &str, value: impl fmt::Display) -> Self {
        let value = value.to_string();
        if value.starts_with('-') {
            self.options.push(Word { fixed: format!("{option}="), name: Some(value) });
        } else {
            self.options.extend(Word::split(option).chain([Word::named(value)]));
        }
        self
    }

    /// Adds options that contain no name and need no quoting, such as `--from -10 --exit`.
    pub fn flags(mut self, flags: &str) -> Self {
        self.options.extend(Word::split(flags));
        self
    }

    /// Returns the arguments after the program, without quoting.
    pub fn arguments(&self) -> Vec<String> {
        let words = self.words().into_iter().skip(1);
        words.map(|word| word.fixed + &word.name.unwrap_or_default()).collect()
    }

    /// Restores a command of `corelane` from its [`Self::arguments`].
    pub fn from_arguments(arguments: &[String]) -> Self {
        let mut command = Self::new("corelane");
        command.start.extend(arguments.iter().cloned().map(Word::named));
        command
    }

    /// Returns all words in order. If a positional argument looks like an option, all of them go last, after `--`.
    fn words(&self) -> Vec<Word> {
        let Self { start, names, options } = self;
        if names.iter().filter_map(|word| word.name.as_ref()).any(|name| name.starts_with('-')) {
            [start.as_slice(), options, &Word::split("--").collect::<Vec<_>>(), names].concat()
        } else {
            [start.as_slice(), names, options].concat()
        }
    }
}

impl fmt::Display for CommandLine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let words = self.words();
        let render = |word: &Word| {
            Some(word.fixed.clone() + &word.name.as_deref().map_or(Some(String::new()), quote)?)
        };
        let Some(rendered) = words.iter().map(render).collect::<Option<Vec<_>>>() else {
            return f.write_str(IMPOSSIBLE);
        };
        if words.iter().filter_map(|word| word.name.as_ref()).any(|name| name.contains('\n')) {
            f.write_str(DEFINE_NEWLINE)?;
        }
        f.write_str(&rendered.join(" "))
    }
}

impl Word {
    fn named(name: String) -> Self {
        Self { fixed: String::new(), name: Some(name) }
    }

    fn split(text: &str) -> impl Iterator<Item = Self> {
        text.split_whitespace().map(|fixed| Self { fixed: fixed.to_owned(), name: None })
    }
}

/// Quotes a name as one word, or returns `None` if it contains a NUL. The shell produces the control characters, because
/// a terminal would act on them instead of showing them.
fn quote(name: &str) -> Option<String> {
    let (mut quoted, mut rest) = (String::new(), name);
    while let Some((index, control)) = rest.char_indices().find(|(_, it)| it.is_control() && *it != '\0') {
        if index > 0 {
            quoted += &shlex::try_quote(&rest[..index]).ok()?;
        }
        if control == '\n' {
            quoted += NEWLINE;
        } else {
            let escapes: Vec<_> = control.to_string().bytes().map(|byte| format!(r"\{byte:03o}")).collect();
            quoted.extend([r#""$(printf '"#, &escapes.concat(), r#"')""#]);
        }
        rest = &rest[index + control.len_utf8()..];
    }
    if !rest.is_empty() || name.is_empty() {
        quoted += &shlex::try_quote(rest).ok()?;
    }
    Some(quoted)
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    /// Returns the arguments that `corelane` receives when `sh` runs a line.
    fn pasted(line: &str) -> Vec<String> {
        assert!(!line.contains(char::is_control), "{line:?}");
        let script = format!("corelane() {{ printf '%s\\0' \"$@\"; }}\n{line}");
        let output = Command::new("sh").args(["-c", &script]).output().unwrap();
        String::from_utf8(output.stdout).unwrap().split_terminator('\0').map(str::to_owned).collect()
    }

    #[test]
    fn shell_passes_every_name_unchanged() {
        let characters = ('\x01'..='\u{a0}').map(|it| format!("{it}a{it}{it}"));
        let others =
            ["", "--", "a b", "$HOME", "$(echo x)", "a;echo b", "'\"\\`!", "~", "{a,b}", "é\u{2028}", "-\n"];
        for name in characters.chain(others.map(str::to_owned)) {
            let command = CommandLine::new("corelane queue describe").name(&name).option("--vhost", &name);
            let joined = format!("--vhost={name}");
            let expected = if name.starts_with('-') {
                ["queue", "describe", &joined, "--", &name]
            } else {
                ["queue", "describe", &name, "--vhost", &name]
            };
            assert_eq!(pasted(&command.to_string()), expected);
            assert_eq!(pasted(&CommandLine::from_arguments(&command.arguments()).to_string()), expected);
        }
    }

    #[test]
    fn ordinary_names_are_not_quoted() {
        let command = CommandLine::new("corelane topic alter").name("eu.orders_2").flags("--config a=b");
        assert_eq!(command.to_string(), "corelane topic alter eu.orders_2 --config a=b");
    }

    #[test]
    fn name_with_nul_gives_no_command() {
        for name in ["billing\0", "\n\0\t"] {
            assert!(pasted(&CommandLine::new("corelane group delete").name(name).to_string()).is_empty());
        }
    }
}

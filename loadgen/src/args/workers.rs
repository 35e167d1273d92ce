//! Global options that move the load to other hosts.

use clap::Args;

/// The hosts that generate the load, and how to reach them.
#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Workers")]
pub(crate) struct WorkerArgs {
    /// Generate the load on this host instead of here. Repeat the option to divide the load among several hosts;
    /// --threads and --pin then apply to each.
    #[arg(long = "worker", global = true, value_name = "HOST", value_parser = host)]
    pub(crate) hosts: Vec<String>,
    /// The command that runs a program on a worker. It must not prompt. HOST replaces the word {host}, or else
    /// is appended.
    #[arg(long, global = true, value_name = "COMMAND", default_value = "ssh -T -o BatchMode=yes")]
    #[arg(value_parser = shell)]
    remote_shell: RemoteShell,
    /// The path of loadgen on the workers.
    #[arg(long, global = true, value_name = "PATH", default_value = "loadgen", value_parser = program)]
    remote_loadgen: String,
}

/// The words of `--remote-shell`; at least one.
#[derive(Debug, Clone)]
struct RemoteShell(Vec<String>);

impl WorkerArgs {
    /// Returns the command line that starts the worker on `host`.
    pub(crate) fn command_line(&self, host: &str) -> Vec<String> {
        let mut words = self.remote_shell.0.clone();
        match words.iter_mut().find(|word| *word == "{host}") {
            Some(word) => host.clone_into(word),
            None => words.push(host.to_owned()),
        }
        words.extend([self.remote_loadgen.clone(), "worker".to_owned()]);
        words
    }
}

fn host(text: &str) -> Result<String, String> {
    plain_word(text, "._-@:[]%/")
}

fn program(text: &str) -> Result<String, String> {
    plain_word(text, "._-+/")
}

/// Accepts a word that a remote shell takes neither for an option nor for a command of its own.
fn plain_word(text: &str, punctuation: &str) -> Result<String, String> {
    let is_plain = text.chars().all(|char| char.is_alphanumeric() || punctuation.contains(char));
    if is_plain && !text.is_empty() && !text.starts_with('-') {
        Ok(text.to_owned())
    } else {
        Err(format!("expected letters, digits and {punctuation} without a leading -"))
    }
}

fn shell(text: &str) -> Result<RemoteShell, String> {
    let words = shlex::split(text).filter(|words| !words.is_empty());
    words.map(RemoteShell).ok_or_else(|| "expected a command, with every quote closed".to_owned())
}

#[cfg(test)]
mod tests {
    use crate::args::Invocation;

    fn command_line(options: &[&str]) -> Option<String> {
        let argv: Vec<String> =
            ["loadgen", "produce"].iter().chain(options).map(|&word| word.into()).collect();
        let workers = Invocation::parse(&argv).ok()?.output.workers;
        Some(workers.command_line(&workers.hosts[0]).join("|"))
    }

    #[test]
    fn host_is_appended_unless_the_shell_places_it() {
        assert_eq!(command_line(&["--worker=me@a"]).unwrap(), "ssh|-T|-o|BatchMode=yes|me@a|loadgen|worker");
        let pod = ["--worker=a", "--remote-shell='my ctl' exec {host} --", "--remote-loadgen=/opt/lg"];
        assert_eq!(command_line(&pod).unwrap(), "my ctl|exec|a|--|/opt/lg|worker");
    }

    #[test]
    fn words_that_need_quoting_are_rejected() {
        for bad in ["--worker=-v", "--worker=a b", "--worker=", "--remote-loadgen=a;b", "--remote-shell='"] {
            assert_eq!(command_line(&["--worker=a", bad]), None, "{bad}");
        }
    }
}

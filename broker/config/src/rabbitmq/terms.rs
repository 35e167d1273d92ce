//! Converts the Erlang terms of `advanced.config` to the keys of `rabbitmq.conf`.
//!
//! A term becomes one key for each value in it, so `{ssl_options, [{verify, verify_peer}]}` is `ssl_options.verify`,
//! and the elements of a list are numbered. The keys then take effect, are ignored or stop the start like all others.

use crate::limits::TERM_DEPTH_MAX;

/// The parameters whose keys have another name in `rabbitmq.conf`.
const RENAMED: [(&str, &str); 3] = [
    ("tcp_listeners", "listeners.tcp"),
    ("ssl_listeners", "listeners.ssl"),
    ("disk_free_limit", "disk_free_limit.absolute"),
];
/// The lists that `rabbitmq.conf` writes as `NAME.ELEMENT = true`.
const SETS: [&str; 2] = ["loopback_users", "default_user_tags"];

/// One parameter of an Erlang application. It replaces all earlier keys under its name.
pub(super) struct Parameter {
    pub(super) name: String,
    /// The first line that mentions the parameter outside of a comment.
    pub(super) line: usize,
    /// The keys with their values.
    pub(super) keys: Vec<(String, String)>,
}

enum Term {
    /// An atom, a number, a string or a binary.
    Text(String),
    Tuple(Vec<Term>),
    /// A list, or the pairs of a map.
    List(Vec<Term>),
}

/// The input that has not been parsed yet.
struct Parser<'a>(&'a str);

/// Parses a file of the form `[{Application, [{Parameter, Value}]}].`, whose comments have been removed.
///
/// # Errors
/// Returns the reason, which contains no value because the file can hold passwords.
pub(super) fn parse(text: &str) -> Result<Vec<Parameter>, String> {
    let mut parser = Parser(text);
    if parser.is_at_end() {
        return Ok(Vec::new());
    }
    let Some(root) = parser.term(0).filter(|_| parser.take(".") && parser.is_at_end()) else {
        let line = text[..text.len() - parser.0.len()].matches('\n').count() + 1;
        return Err(format!("line {line} has an invalid or unsupported Erlang term"));
    };
    let malformed = || "expected a list such as [{rabbit, [{heartbeat, 60}]}].".to_owned();
    let mut parameters = Vec::new();
    for (application, values) in root.pairs().ok_or_else(malformed)? {
        for (name, value) in values.pairs().ok_or_else(malformed)? {
            let line = text.lines().position(|line| line.contains(name)).unwrap_or(0) + 1;
            parameters.push(Parameter::new(application, name, line, value));
        }
    }
    Ok(parameters)
}

impl Parameter {
    fn new(application: &str, name: &str, line: usize, value: &Term) -> Self {
        let is_relative_limit = name == "disk_free_limit" && value.text().is_none();
        let renamed = RENAMED.iter().find(|(old, _)| *old == name && !is_relative_limit);
        let name = renamed.map_or(name, |(_, new)| new);
        let name = match application {
            "rabbit" => name.to_owned(),
            _ => format!("{}.{name}", application.trim_start_matches("rabbitmq_")),
        };
        let mut keys = Vec::new();
        match value {
            Term::List(elements) if SETS.contains(&name.as_str()) && !elements.is_empty() => {
                let members = elements.iter().filter_map(Term::text);
                keys.extend(members.map(|member| (format!("{name}.{member}"), "true".to_owned())));
            }
            Term::List(addresses) if renamed.is_some() && !addresses.is_empty() => {
                for (number, address) in (1..).zip(addresses) {
                    let key = format!("{name}.{number}");
                    match address.pair().and_then(|(host, port)| Some((host, port.text()?))) {
                        Some((host, port)) => keys.push((key, format!("{host}:{port}"))),
                        // Any other form is left for the translation of listeners to reject.
                        None => keys.push((key, address.text().unwrap_or("unsupported").to_owned())),
                    }
                }
            }
            _ => value.flatten(name.clone(), &mut keys),
        }
        Self { name, line, keys }
    }
}

impl Term {
    fn text(&self) -> Option<&str> {
        if let Self::Text(text) = self { Some(text) } else { None }
    }

    fn pair(&self) -> Option<(&str, &Self)> {
        let Self::Tuple(elements) = self else { return None };
        if let [Self::Text(name), value] = &elements[..] { Some((name, value)) } else { None }
    }

    fn pairs(&self) -> Option<Vec<(&str, &Self)>> {
        if let Self::List(elements) = self { elements.iter().map(Self::pair).collect() } else { None }
    }

    fn flatten(&self, key: String, keys: &mut Vec<(String, String)>) {
        match self {
            Self::Text(text) => keys.push((key, text.clone())),
            Self::Tuple(elements) | Self::List(elements) if elements.is_empty() => {
                keys.push((key, "none".to_owned()));
            }
            Self::Tuple(elements) | Self::List(elements) => {
                for (number, element) in (1..).zip(elements) {
                    match element.pair() {
                        Some((name, value)) => value.flatten(format!("{key}.{name}"), keys),
                        None => element.flatten(format!("{key}.{number}"), keys),
                    }
                }
            }
        }
    }
}

impl Parser<'_> {
    fn term(&mut self, depth: usize) -> Option<Term> {
        if depth > TERM_DEPTH_MAX {
            None
        } else if self.take("[") {
            self.sequence("]", &mut |parser| parser.term(depth + 1)).map(Term::List)
        } else if self.take("{") {
            self.sequence("}", &mut |parser| parser.term(depth + 1)).map(Term::Tuple)
        } else if self.take("#{") {
            let mut pair = |parser: &mut Self| {
                let key = parser.term(depth + 1).filter(|_| parser.take("=>"))?;
                Some(Term::Tuple(vec![key, parser.term(depth + 1)?]))
            };
            self.sequence("}", &mut pair).map(Term::List)
        } else if self.take("<<") {
            let text = if self.take("\"") { self.quoted('"')? } else { String::new() };
            self.take("/utf8");
            self.take(">>").then_some(Term::Text(text))
        } else if self.take("\"") {
            self.quoted('"').map(Term::Text)
        } else if self.take("'") {
            self.quoted('\'').map(Term::Text)
        } else {
            let is_in_word = |char: char| char.is_alphanumeric() || "_@.-+".contains(char);
            let (word, rest) = self.0.split_at(self.0.find(|char| !is_in_word(char))?);
            self.0 = rest;
            let is_number = word.starts_with(|char: char| char.is_ascii_digit());
            (!word.is_empty())
                .then(|| Term::Text(if is_number { word.replace('_', "") } else { word.to_owned() }))
        }
    }

    fn sequence(
        &mut self,
        end: &str,
        element: &mut dyn FnMut(&mut Self) -> Option<Term>,
    ) -> Option<Vec<Term>> {
        let mut elements = Vec::new();
        while !self.take(end) {
            if !elements.is_empty() && !self.take(",") {
                return None;
            }
            elements.push(element(self)?);
        }
        Some(elements)
    }

    /// Reads up to the closing quote. Only quotes and backslashes can be escaped.
    fn quoted(&mut self, quote: char) -> Option<String> {
        let (mut text, mut chars) = (String::new(), self.0.chars());
        loop {
            match chars.next()? {
                '\\' => text.push(chars.next().filter(|escaped| "\\\"'".contains(*escaped))?),
                char if char == quote => break,
                char => text.push(char),
            }
        }
        self.0 = chars.as_str();
        Some(text)
    }

    /// Consumes `token` if it comes next.
    fn take(&mut self, token: &str) -> bool {
        self.0 = self.0.trim_start();
        let rest = self.0.strip_prefix(token);
        self.0 = rest.unwrap_or(self.0);
        rest.is_some()
    }

    fn is_at_end(&mut self) -> bool {
        self.0 = self.0.trim_start();
        self.0.is_empty()
    }
}

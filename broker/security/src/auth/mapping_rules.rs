//! `ssl.principal.mapping.rules` (KIP-371): maps a certificate's subject to a user name.

use fancy_regex::{Captures, Regex};

use super::java_regex;

/// An ordered list of mapping rules. The first match wins.
pub(super) struct MappingRules(Vec<Rule>);

enum Rule {
    /// Uses the subject unchanged.
    Default,
    Replace(Box<Replacement>),
}

struct Replacement {
    /// The pattern, anchored at both ends. It decides whether the rule applies.
    whole: Regex,
    pattern: Regex,
    /// The replacement text in Java's syntax.
    template: String,
    case: fn(&str) -> String,
}

impl MappingRules {
    /// Parses a comma-separated list of rules. Each is `DEFAULT`, or `RULE:pattern/replacement/` with an
    /// optional `L` or `U`.
    pub(super) fn parse(mut text: &str) -> Result<Self, String> {
        let regex = |pattern: &str| Regex::new(pattern).map_err(|error| error.to_string().replace('\n', " "));
        let grammar =
            regex(r"^\s*(?:DEFAULT|RULE:((?:\\.|[^\\/])*)/((?:\\.|[^\\/])*)/([LU]?))\s*(?:,[,\s]*|$)")?;
        let mut rules = Vec::new();
        while rules.is_empty() || !text.is_empty() {
            let found = grammar.captures(text).ok().flatten().ok_or(
                "each rule must be DEFAULT or RULE:pattern/replacement/, optionally followed by L or U",
            )?;
            text = &text[found[0].len()..];
            let Some(pattern) = found.get(1) else {
                rules.push(Rule::Default);
                continue;
            };
            let pattern = java_regex::translate(pattern.as_str())?;
            rules.push(Rule::Replace(Box::new(Replacement {
                pattern: regex(&pattern)?,
                whole: regex(&format!(r"\A(?:{pattern})\z"))?,
                template: found[2].to_owned(),
                case: match &found[3] {
                    "L" => str::to_lowercase,
                    "U" => str::to_uppercase,
                    _ => str::to_owned,
                },
            })));
        }
        Ok(Self(rules))
    }

    /// Returns the user name for `subject`, or `None` if no rule matches or a rule backtracks too much. Also
    /// returns `None` if case folding would turn a non-ASCII character into an ASCII one, such as the Kelvin
    /// sign into `k`.
    pub(super) fn apply(&self, subject: &str) -> Option<String> {
        for rule in &self.0 {
            let Rule::Replace(rule) = rule else { return Some(subject.to_owned()) };
            if rule.whole.is_match(subject).ok()? {
                let (name, case) = (rule.replace_all(subject)?, rule.case);
                let is_disguised = name.chars().any(|c| !c.is_ascii() && case(&c.to_string()).is_ascii());
                // These two characters match `k` and `s` under `(?i)`.
                return (!is_disguised && !subject.contains(['\u{212a}', '\u{17f}'])).then(|| case(&name));
            }
        }
        None
    }
}

impl Replacement {
    /// Replaces every match of the unanchored pattern, as Kafka does with Java's `replaceAll`. Unlike in
    /// Rust, an empty match may directly follow another match.
    fn replace_all(&self, subject: &str) -> Option<String> {
        let (mut name, mut copied, mut position) = (String::new(), 0, 0);
        while let Some(found) = self.pattern.captures_from_pos(subject, position).ok()? {
            let range = found.get(0)?.range();
            name += &subject[copied..range.start];
            expand(&self.template, &found, &mut name)?;
            (copied, position) = (range.end, range.end);
            if range.is_empty() {
                let Some(next) = subject[position..].chars().next() else { break };
                position += next.len_utf8();
            }
        }
        Some(name + &subject[copied..])
    }
}

/// Appends `template` to `name`, resolving backslash escapes, `$1` and `${group}`. As in Kafka, a reference
/// takes as many digits as name an existing group, and is literal text if there is no such group.
fn expand(template: &str, found: &Captures<'_, str>, name: &mut String) -> Option<()> {
    let mut chars = template.chars();
    while let Some(next) = chars.next() {
        let rest = chars.as_str();
        let digits = rest.bytes().take_while(u8::is_ascii_digit).count();
        let number = (1..=digits).rev().find_map(|length| {
            rest[..length].parse().ok().filter(|group| *group < found.len()).map(|group| (group, length))
        });
        let named = rest.strip_prefix('{').and_then(|rest| rest.split_once('}'));
        let (group, rest) = match (next, number, named) {
            ('$', Some((group, length)), _) => (found.get(group), &rest[length..]),
            ('$', _, Some((group, rest))) => (found.name(group), rest),
            _ => {
                name.push(if next == '\\' { chars.next()? } else { next });
                continue;
            }
        };
        name.push_str(group.map_or("", |group| group.as_str()));
        chars = rest.chars();
    }
    Some(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_rule_matching_whole_subject_wins() {
        let text = r"RULE:^CN=(.*?),OU=apps.*$/$1x/, RULE:CN=(\w+),O=(\w+)/$1@$2/L,RULE:CN=a\/(b)/\$\/$1/U";
        let rules = MappingRules::parse(text).unwrap();
        let subjects = ["CN=Till,OU=apps,O=shop", "CN=Ann,O=Shop", "CN=a/b"];
        assert_eq!(subjects.map(|subject| rules.apply(subject).unwrap()), ["Tillx", "ann@shop", "$/B"]);
        assert_eq!(rules.apply("OU=x,CN=Ann,O=Shop"), None);
        assert_eq!(rules.apply("CN=\u{212a}afka,O=Shop"), None);
        assert_eq!(MappingRules::parse(&format!("{text},DEFAULT")).unwrap().apply("O=x").unwrap(), "O=x");
        for broken in ["", "default", "RULE:a/b", "RULE:a/b/X", "RULE:(/b/", "RULE:a)|(b/c/"] {
            assert!(MappingRules::parse(broken).is_err(), "{broken}");
        }
    }

    #[test]
    fn replacement_follows_kafka() {
        for (rule, expected) in [
            (r"RULE:^CN=([\w-.]+),.*$/$1/L", "order-api.prod"),
            (r"RULE:^CN=(?<name>\w+).*/${name}$10$2/", "OrderOrder0$2"),
            (r"RULE:CN=(.*?),O=(.*?)/$1@/", "Order-API.prod@shop"),
            (r"RULE:.*/x/", "xx"),
            (r"RULE:^CN=(?!Order).*/a/,,RULE:^.*$/b/,", "b"),
        ] {
            assert_eq!(
                MappingRules::parse(rule).unwrap().apply("CN=Order-API.prod,O=shop").unwrap(),
                expected
            );
        }
    }
}

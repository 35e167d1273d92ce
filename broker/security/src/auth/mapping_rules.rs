//! `ssl.principal.mapping.rules` (KIP-371): maps a certificate's subject to a user name.

use regex::Regex;

/// An ordered list of mapping rules. The first match wins.
pub(super) struct MappingRules(Vec<Rule>);

enum Rule {
    /// Uses the subject unchanged.
    Default,
    Replace {
        pattern: Regex,
        replacement: String,
        case: fn(&str) -> String,
    },
}

impl MappingRules {
    /// Parses a comma-separated list of rules. Each is `DEFAULT`, or `RULE:pattern/replacement/` with an
    /// optional `L` or `U`.
    pub(super) fn parse(mut text: &str) -> Result<Self, String> {
        let regex = |pattern: &str| Regex::new(pattern).map_err(|error| error.to_string().replace('\n', " "));
        let grammar = regex(r"^\s*(?:DEFAULT|RULE:((?:\\.|[^\\/])*)/((?:\\.|[^\\/])*)/([LU]?))\s*(?:,|$)")?;
        let special = regex(r"\\(.)|\$([0-9])")?;
        let mut rules = Vec::new();
        while rules.is_empty() || !text.trim().is_empty() {
            let found = grammar.captures(text).ok_or(
                "each rule must be DEFAULT or RULE:pattern/replacement/, optionally followed by L or U",
            )?;
            text = &text[found[0].len()..];
            let Some(pattern) = found.get(1) else {
                rules.push(Rule::Default);
                continue;
            };
            // In Java, `$1x` means group 1 followed by `x`, so group references need braces here.
            let replacement =
                special.replace_all(&found[2], |captures: &regex::Captures<'_>| match captures.get(1) {
                    Some(escaped) => escaped.as_str().replace('$', "$$"),
                    None => format!("${{{}}}", &captures[2]),
                });
            let case = match &found[3] {
                "L" => str::to_lowercase,
                "U" => str::to_uppercase,
                _ => str::to_owned,
            };
            regex(pattern.as_str())?;
            rules.push(Rule::Replace {
                pattern: regex(&format!("^(?:{})$", pattern.as_str()))?,
                replacement: replacement.into_owned(),
                case,
            });
        }
        Ok(Self(rules))
    }

    /// Returns the user name for `subject`, or `None` if no rule matches. Also returns `None` if case folding
    /// would turn a non-ASCII character into an ASCII one, such as the Kelvin sign into `k`.
    pub(super) fn apply(&self, subject: &str) -> Option<String> {
        for rule in &self.0 {
            let Rule::Replace { pattern, replacement, case } = rule else { return Some(subject.to_owned()) };
            if pattern.is_match(subject) {
                let name = pattern.replace(subject, replacement);
                let is_disguised = name.chars().any(|c| !c.is_ascii() && case(&c.to_string()).is_ascii());
                // These two characters match `k` and `s` under `(?i)`.
                return (!is_disguised && !subject.contains(['\u{212a}', '\u{17f}'])).then(|| case(&name));
            }
        }
        None
    }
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
}

//! `ssl.principal.mapping.rules` (KIP-371): from the subject of a certificate to the name of a user.

use regex::Regex;

/// The first that matches holds.
pub(super) struct MappingRules(Vec<Rule>);

enum Rule {
    /// The subject itself.
    Default,
    Replace {
        whole: Regex,
        by: String,
        case: fn(&str) -> String,
    },
}

impl MappingRules {
    /// `RULE:pattern/replacement/`, perhaps with `L` or `U`, or `DEFAULT`; commas between them.
    pub(super) fn parse(mut text: &str) -> Result<Self, String> {
        let regex = |pattern: &str| Regex::new(pattern).map_err(|error| error.to_string().replace('\n', " "));
        let grammar = regex(r"^\s*(?:DEFAULT|RULE:((?:\\.|[^\\/])*)/((?:\\.|[^\\/])*)/([LU]?))\s*(?:,|$)")?;
        let special = regex(r"\\(.)|\$([0-9])")?;
        let mut rules = Vec::new();
        while rules.is_empty() || !text.trim().is_empty() {
            let found = grammar
                .captures(text)
                .ok_or("each rule is DEFAULT, or RULE:pattern/replacement/ with L, U or nothing behind it")?;
            text = &text[found[0].len()..];
            let Some(pattern) = found.get(1) else {
                rules.push(Rule::Default);
                continue;
            };
            // Java's `$1x` is the first group and an x.
            let by = special.replace_all(&found[2], |each: &regex::Captures<'_>| match each.get(1) {
                Some(escaped) => escaped.as_str().replace('$', "$$"),
                None => format!("${{{}}}", &each[2]),
            });
            let case = match &found[3] {
                "L" => str::to_lowercase,
                "U" => str::to_uppercase,
                _ => str::to_owned,
            };
            regex(pattern.as_str())?;
            rules.push(Rule::Replace {
                whole: regex(&format!("^(?:{})$", pattern.as_str()))?,
                by: by.into_owned(),
                case,
            });
        }
        Ok(Self(rules))
    }

    /// None too where a letter that is not of ASCII would pass for one that is: the Kelvin sign is a small k.
    pub(super) fn apply(&self, subject: &str) -> Option<String> {
        for rule in &self.0 {
            let Rule::Replace { whole, by, case } = rule else { return Some(subject.to_owned()) };
            if whole.is_match(subject) {
                let name = whole.replace(subject, by);
                let is_disguised =
                    name.chars().any(|each| !each.is_ascii() && case(&each.to_string()).is_ascii());
                // These two match k and s under `(?i)`.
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
    fn the_first_rule_that_matches_the_whole_subject_names_the_user() {
        let text = r"RULE:^CN=(.*?),OU=apps.*$/$1x/, RULE:CN=(\w+),O=(\w+)/$1@$2/L,RULE:CN=a\/(b)/\$\/$1/U";
        let rules = MappingRules::parse(text).unwrap();
        let all = ["CN=Till,OU=apps,O=shop", "CN=Ann,O=Shop", "CN=a/b"];
        assert_eq!(all.map(|subject| rules.apply(subject).unwrap()), ["Tillx", "ann@shop", "$/B"]);
        assert_eq!(rules.apply("OU=x,CN=Ann,O=Shop"), None);
        assert_eq!(rules.apply("CN=\u{212a}afka,O=Shop"), None);
        assert_eq!(MappingRules::parse(&format!("{text},DEFAULT")).unwrap().apply("O=x").unwrap(), "O=x");
        for broken in ["", "default", "RULE:a/b", "RULE:a/b/X", "RULE:(/b/", "RULE:a)|(b/c/"] {
            assert!(MappingRules::parse(broken).is_err(), "{broken}");
        }
    }
}

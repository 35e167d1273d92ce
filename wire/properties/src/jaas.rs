//! Parses `sasl.jaas.config`, with the token rules of Java's `StreamTokenizer` as Kafka configures it.

use std::collections::BTreeMap;

const CONTROL_FLAGS: [&str; 4] = ["required", "requisite", "sufficient", "optional"];

/// One of Kafka's built-in login modules.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LoginModule {
    /// `PlainLoginModule`.
    Plain,
    /// `ScramLoginModule`.
    Scram,
    /// `OAuthBearerLoginModule`.
    OAuthBearer,
    /// The JDK's `Krb5LoginModule`, which only GSSAPI uses.
    Kerberos,
}

/// A JAAS entry, such as `PlainLoginModule required user_alice="secret";`.
pub struct JaasEntry {
    /// The login module.
    pub module: LoginModule,
    /// The options, whose values may be passwords.
    pub options: BTreeMap<String, String>,
}

/// The reason why a JAAS entry is invalid.
#[derive(Debug, thiserror::Error)]
pub enum JaasError {
    /// The text is not exactly one entry.
    #[error("expected one entry of the form: LoginModule required NAME=\"VALUE\" ... ;")]
    Malformed,
    /// The entry names a class that is not a [`LoginModule`].
    #[error(
        "custom login modules are not supported; use Kafka's PlainLoginModule, ScramLoginModule or \
         OAuthBearerLoginModule"
    )]
    CustomModule,
}

enum Token {
    Text(String),
    Equals,
    Semicolon,
}

impl JaasEntry {
    /// Parses a configuration with exactly one entry. Errors never quote the text.
    pub fn parse(text: &str) -> Result<Self, JaasError> {
        let tokens = tokenize(text).ok_or(JaasError::Malformed)?;
        let [Token::Text(class), Token::Text(flag), options @ .., Token::Semicolon] = &tokens[..] else {
            return Err(JaasError::Malformed);
        };
        let option = |tokens: &[Token]| match tokens {
            [Token::Text(name), Token::Equals, Token::Text(value)] => Some((name.clone(), value.clone())),
            _ => None,
        };
        let options = options.chunks(3).map(option).collect::<Option<_>>().ok_or(JaasError::Malformed)?;
        if !CONTROL_FLAGS.iter().any(|known| known.eq_ignore_ascii_case(flag)) {
            return Err(JaasError::Malformed);
        }
        let module = match class.strip_prefix("org.apache.kafka.common.security.").unwrap_or(class) {
            "plain.PlainLoginModule" | "PlainLoginModule" => LoginModule::Plain,
            "scram.ScramLoginModule" | "ScramLoginModule" => LoginModule::Scram,
            "oauthbearer.OAuthBearerLoginModule" | "OAuthBearerLoginModule" => LoginModule::OAuthBearer,
            "com.sun.security.auth.module.Krb5LoginModule" => LoginModule::Kerberos,
            _ => return Err(JaasError::CustomModule),
        };
        Ok(Self { module, options })
    }
}

/// Splits the text into tokens and drops the comments. Returns `None` if a quote or comment is not closed.
fn tokenize(mut text: &str) -> Option<Vec<Token>> {
    let mut tokens = Vec::new();
    while let Some(first) = text.chars().next() {
        let rest = &text[first.len_utf8()..];
        text = match first {
            ..=' ' => rest,
            '/' if rest.starts_with('*') => rest[1..].split_once("*/")?.1,
            // Even a single slash starts a comment, so a path must be quoted.
            '/' => rest.trim_start_matches(|next| !matches!(next, '\r' | '\n')),
            '=' | ';' => {
                tokens.push(if first == '=' { Token::Equals } else { Token::Semicolon });
                rest
            }
            '"' | '\'' => {
                let (value, rest) = unquote(rest, first)?;
                tokens.push(Token::Text(value));
                rest
            }
            _ => {
                let end = text.find(|next| next <= ' ' || "/=;\"'".contains(next)).unwrap_or(text.len());
                tokens.push(Token::Text(text[..end].to_owned()));
                &text[end..]
            }
        };
    }
    Some(tokens)
}

/// Resolves the escapes up to the closing `quote`. Returns the value and the text after the quote.
fn unquote(text: &str, quote: char) -> Option<(String, &str)> {
    let (mut value, mut chars) = (String::new(), text.chars());
    loop {
        value.push(match chars.next()? {
            next if next == quote => return Some((value, chars.as_str())),
            '\r' | '\n' => return None,
            '\\' => match chars.next()? {
                'a' => '\x07',
                'b' => '\x08',
                'f' => '\x0c',
                'n' => '\n',
                'r' => '\r',
                't' => '\t',
                'v' => '\x0b',
                first @ '0'..='7' => {
                    // An octal escape has up to three digits and is at most 0o377.
                    let more = chars.clone().map_while(|digit| digit.to_digit(8));
                    let more: Vec<u32> = more.take(if first <= '3' { 2 } else { 1 }).collect();
                    chars = chars.as_str()[more.len()..].chars();
                    char::from_u32(more.iter().fold(first.to_digit(8)?, |code, digit| code * 8 + digit))?
                }
                other => other,
            },
            other => other,
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Result<JaasEntry, JaasError> {
        JaasEntry::parse(text)
    }

    #[test]
    fn comments_are_skipped_and_escapes_follow_java() {
        let text = "/* a=\"b\" */ PlainLoginModule REQUIRED // old=\"x\";\n a=\"\\t\\101\\477\\q\\\\\" \
             b='/* c */' /* d=e */ f=1-2;";
        let options: Vec<_> = parse(text).unwrap().options.into_iter().collect();
        let expected = [("a", "\tA'7q\\"), ("b", "/* c */"), ("f", "1-2")];
        assert_eq!(options, expected.map(|(name, value)| (name.to_owned(), value.to_owned())));
    }

    #[test]
    fn malformed_entries_are_rejected() {
        for options in
            ["", "a=b", "a=\"b;", "a=b; c", "a;", "a=/path;", "/* a=b;", "; ScramLoginModule required;"]
        {
            assert!(parse(&format!("PlainLoginModule required {options}")).is_err(), "{options}");
        }
        for entry in ["", "PlainLoginModule user_a=b;", "PlainLoginModule mandatory;"] {
            assert!(parse(entry).is_err(), "{entry}");
        }
    }

    #[test]
    fn only_built_in_login_modules_are_accepted() {
        let scram = parse("org.apache.kafka.common.security.scram.ScramLoginModule required;");
        assert_eq!(scram.unwrap().module, LoginModule::Scram);
        assert!(parse("com.example.PlainLoginModule required;").is_err());
    }
}

//! Reads SASL/PLAIN users from the JAAS file that Kafka is given with `-Djava.security.auth.login.config`.
//!
//! Only `PlainLoginModule` entries define users. The other login modules hold the credentials with which a
//! Kafka broker authenticates to its peers, which Corelane nodes do not use.

use std::error::Error;
use std::path::Path;

use regex::{Captures, Regex};
use wire_text::Text;

use crate::{ConfigError, Entry, properties};

/// The JVM option that names the file.
pub(crate) const OPTION: &str = "-Djava.security.auth.login.config=";
const QUOTED: &str = r#""(?:\\.|[^"\\])*""#;

/// Returns the `sasl.jaas.config` settings that are equivalent to the JAAS file named in `jvm_options`, if
/// there is one.
///
/// # Errors
/// Fails if the file cannot be read, or if it refers to a Java system property, whose name would otherwise
/// become the password.
pub(crate) fn entries(jvm_options: &Entry) -> Result<Vec<Entry>, ConfigError> {
    let mut options = jvm_options.value.split_whitespace().map(|option| option.trim_matches(['"', '\'']));
    let Some(path) = options.find_map(|option| option.strip_prefix(OPTION)) else { return Ok(Vec::new()) };
    let settings = properties::read_text(Path::new(path))
        .and_then(|text| plain_settings(&text).map_err(|error| error.to_string()))
        .map_err(|reason| jvm_options.error(&format!("cannot read {path}: {reason}")))?;
    if settings.iter().any(|(_, value)| value.contains("${")) {
        return Err(jvm_options.error(&format!(
            "{path} contains a ${{...}} placeholder, which is not expanded in JAAS files; move the entry to \
             sasl.jaas.config, and refer to the password through a config provider"
        )));
    }
    let source = jvm_options.source.clone().through_provider();
    Ok(settings.into_iter().map(|(key, value)| Entry { key, value, source: source.clone() }).collect())
}

/// Converts the sections `KafkaServer` and `LISTENER.KafkaServer` into settings.
fn plain_settings(text: &Text<'_>) -> Result<Vec<(String, String)>, Box<dyn Error>> {
    let section = Regex::new(&format!(r#"(?:([\w.-]+)\.)?\bKafkaServer\s*\{{((?:{QUOTED}|[^"}}])*)\}}"#))?;
    let module = Regex::new(&format!(r#"[\w.]*PlainLoginModule(?:{QUOTED}|[^";])*;"#))?;
    let to_setting = |section: Captures<'_>| {
        let prefix = section.get(1).map(|listener| format!("listener.name.{}.plain.", listener.as_str()));
        let value = module.find(&section[2])?.as_str().to_owned();
        Some((prefix.unwrap_or_default() + "sasl.jaas.config", value))
    };
    let code = properties::without_comments(text, QUOTED, r"//.*|(?s:/\*.*?\*/)")?;
    Ok(section.captures_iter(&code).filter_map(to_setting).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plain_modules_of_server_sections_become_settings() {
        let text = r#"
            /* KafkaServer { PlainLoginModule required user_old="x"; }; */
            KafkaServer {
                a.ScramLoginModule required username="b" password="c";
                a.PlainLoginModule required // user_gone="x"
                user_ann="http://};";
            };
            KafkaClient { a.PlainLoginModule required user_client="x"; };
            outside.KafkaServer { PlainLoginModule required user_bob="d"; };"#;
        let settings = plain_settings(&Text::decode(text.as_bytes())).unwrap();
        let words = |(key, value): &(String, String)| {
            format!("{key}={}", value.split_whitespace().collect::<Vec<_>>().join(" "))
        };
        assert_eq!(
            settings.iter().map(words).collect::<Vec<_>>(),
            [
                r#"sasl.jaas.config=a.PlainLoginModule required user_ann="http://};";"#,
                r#"listener.name.outside.plain.sasl.jaas.config=PlainLoginModule required user_bob="d";"#
            ]
        );
    }
}

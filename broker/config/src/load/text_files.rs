//! Tests that every file of a configuration is read as it was saved.

use crate::bootstrap_user::BootstrapUser;
use crate::{Sources, rocketmq};

/// A kind of file, and a deployment that reads it. `DIR` stands for the directory of the file.
struct Case {
    name: &'static str,
    /// The content, with the value `Zürich` in its last line. Only a comment has an `ß`.
    text: &'static str,
    /// One environment variable in each line.
    variables: &'static str,
    setting: &'static str,
}

const CASES: [Case; 8] = [
    Case {
        name: "server.properties",
        text: "num.partitions=3\r\n# groß\r\nbroker.rack=Zürich\r\n",
        variables: "",
        setting: "broker.rack",
    },
    Case {
        name: "provided",
        text: "# groß\nrack=Zürich",
        variables: "CORELANE_CONFIG_PROVIDERS=f\nCORELANE_CONFIG_PROVIDERS_F_CLASS=FileConfigProvider\n\
                    CORELANE_BROKER_RACK=${f:DIR/provided:rack}",
        setting: "broker.rack",
    },
    Case {
        name: "rack",
        text: "Zürich \r\n",
        variables: "CORELANE_CONFIG_PROVIDERS=d\nCORELANE_CONFIG_PROVIDERS_D_CLASS=DirectoryConfigProvider\n\
                    CORELANE_BROKER_RACK=${d:DIR:rack}",
        setting: "broker.rack",
    },
    Case {
        name: "jaas.conf",
        text: "KafkaServer { /* groß\n*/ // ß\nPlainLoginModule required user_a=\"Zürich\"; };",
        variables: "CORELANE_OPTS=-Djava.security.auth.login.config=DIR/jaas.conf",
        setting: "sasl.jaas.config",
    },
    Case {
        name: "rabbitmq.conf",
        text: "heartbeat = 5 # groß\r\n# ß\r\ndefault_pass = Zürich\r\n",
        variables: "RABBITMQ_DEFAULT_USER=a\nRABBITMQ_CONFIG_FILE=DIR/rabbitmq.conf",
        setting: "amqp.default.user.password",
    },
    Case {
        name: "advanced.config",
        text: "% it's groß\n[{rabbit, [{default_pass, <<\"Zürich%\">>}]}]. % ß",
        variables: "RABBITMQ_DEFAULT_USER=a\nRABBITMQ_ADVANCED_CONFIG_FILE=DIR/advanced.config",
        setting: "amqp.default.user.password",
    },
    Case {
        name: "rabbitmq-env.conf",
        text: "# groß\nDEFAULT_PASS=Zürich",
        variables: "RABBITMQ_DEFAULT_USER=a\nRABBITMQ_CONF_ENV_FILE=DIR/rabbitmq-env.conf",
        setting: "amqp.default.user.password",
    },
    Case {
        name: "password",
        text: "Zürich\r\n",
        variables: "RABBITMQ_DEFAULT_USER=a\nRABBITMQ_DEFAULT_PASS_FILE=DIR/password",
        setting: "amqp.default.user.password",
    },
];

impl Case {
    /// Returns the value of the setting if the file has this content.
    fn load(&self, content: &[u8]) -> Result<String, String> {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(self.name);
        std::fs::write(&path, content).unwrap();
        let variables = self.variables.replace("DIR", dir.path().to_str().unwrap());
        let pairs = variables.lines().filter_map(|line| line.split_once('='));
        let environment = pairs.map(|(name, value)| (name.to_owned(), value.to_owned())).collect();
        let file = variables.is_empty().then_some(path);
        let set = vec!["unrestricted.access=loopback".to_owned()];
        let loaded =
            Sources { file, environment, set, ..Sources::default() }.load().map_err(|error| error.0)?;
        Ok(loaded.config.settings.text(self.setting).unwrap_or_default().to_owned())
    }
}

fn utf16(text: &str) -> Vec<u8> {
    text.encode_utf16().flat_map(u16::to_le_bytes).collect()
}

fn marked_forms(text: &str) -> [Vec<u8>; 2] {
    let marked = format!("\u{feff}{text}");
    [utf16(&marked), marked.into_bytes()]
}

/// Encodes `text` as UTF-8, except for one character, which is encoded as Latin-1.
fn with_latin_1(text: &str, character: char) -> Vec<u8> {
    text.split(character).map(str::as_bytes).collect::<Vec<_>>().join(&(character as u8))
}

#[test]
fn mark_line_endings_and_undecodable_comments_change_no_setting() {
    for case in CASES {
        let clean = case.load(case.text.as_bytes()).unwrap();
        assert!(clean.contains("Zürich"), "{}: {clean}", case.name);
        let unmarked = [with_latin_1(case.text, 'ß'), case.text.replace('\n', "\r").into_bytes()];
        for content in marked_forms(case.text).into_iter().chain(unmarked) {
            assert_eq!(case.load(&content), Ok(clean.clone()), "{}", case.name);
        }
    }
}

#[test]
fn undecodable_value_or_nul_is_an_error_with_line_and_encoding() {
    for case in CASES {
        let error = case.load(&with_latin_1(case.text, 'ü')).unwrap_err();
        let expected = format!("line {} is not valid UTF-8", case.text.lines().count());
        assert!(error.contains(&expected) && error.contains(case.name), "{error}");
        let error = case.load(&utf16(&case.text.replace(['ü', 'ß'], "u"))).unwrap_err();
        assert!(error.contains("NUL"), "{error}");
    }
}

#[test]
fn credentials_are_the_visible_text() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let set = [format!("bootstrap.user.password.file={}", file.path().display())];
    for content in marked_forms("shop=sésame \r\n") {
        std::fs::write(&file, content).unwrap();
        assert_eq!(rocketmq::read_credentials(file.path()).unwrap()["shop"], "sésame");
        let loaded = Sources { set: set.to_vec(), ..Sources::default() }.load().unwrap();
        let user = BootstrapUser::from_settings(&loaded.config.settings).unwrap().unwrap();
        assert_eq!(user.password.0, "shop=sésame");
    }
}

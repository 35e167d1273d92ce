//! The bootstrap user: a SCRAM user that is created before any client can connect, so that a node requires
//! authentication from its first start.

use std::borrow::Cow;
use std::path::Path;

use crate::authorizer::{Authorizer, AuthorizerSettings, USER_PREFIX};
use crate::limits::USER_BYTES_MAX;
use crate::security::{Password, SettingError};
use crate::{Settings, properties};

const NAME: &str = "bootstrap.user.name";
const PASSWORD: &str = "bootstrap.user.password";
const PASSWORD_FILE: &str = "bootstrap.user.password.file";

/// The user to create if the cluster has no SCRAM users.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BootstrapUser {
    /// The user name.
    pub name: String,
    /// The password, which is never empty.
    pub password: Password,
    /// The password that version 0.1.0 took from the same file, if it differs. It kept a byte order mark and blanks.
    pub literal_password: Option<Password>,
    /// Whether the user is also created beside other users. That holds for the default `admin` while it is the only
    /// superuser, because nobody else could create it.
    pub is_required: bool,
}

impl BootstrapUser {
    /// Reads the settings and the password file. Returns `None` if no bootstrap user is configured.
    pub(crate) fn from_settings(settings: &Settings) -> Result<Option<Self>, SettingError> {
        let parsed = AuthorizerSettings::read(|name| settings.text(name).map(Cow::Borrowed))
            .map_err(|invalid| (invalid.name, invalid.reason))?;
        let mut literal_password = None;
        let (name, password) =
            match (parsed.bootstrap_user, parsed.bootstrap_password, parsed.bootstrap_password_file) {
                (None, None, None) => return Ok(None),
                (None, ..) => return Err((NAME, "required when a bootstrap password is set".to_owned())),
                (Some(name), Some(password), None) => (name, password),
                (Some(name), None, Some(file)) => {
                    let password = wire_text::read_password(Path::new(&file));
                    literal_password = literal_first_line(Path::new(&file));
                    (name, Password(password.map_err(|error| (PASSWORD_FILE, error.to_string()))?))
                }
                (Some(_), ..) => {
                    return Err((NAME, format!("set exactly one of {PASSWORD_FILE} and {PASSWORD}")));
                }
            };
        if name.len() > USER_BYTES_MAX || name.contains(char::is_control) {
            return Err((
                NAME,
                format!("must be at most {USER_BYTES_MAX} bytes, without control characters"),
            ));
        }
        if Authorizer::from_settings(settings)?
            .is_some_and(|authorizer| !authorizer.super_users.contains(&name))
        {
            return Err((
                NAME,
                format!("this user could not create any ACLs; add {USER_PREFIX}{name} to super.users"),
            ));
        }
        let literal_password = literal_password.filter(|literal| *literal != password);
        Ok(Some(Self { name, password, literal_password, is_required: false }))
    }
}

/// Returns the first line of a file as version 0.1.0 read it: in UTF-8, or else in ISO 8859-1.
fn literal_first_line(path: &Path) -> Option<Password> {
    let text = String::from_utf8(properties::read_undecoded(path)?)
        .unwrap_or_else(|error| error.as_bytes().iter().copied().map(char::from).collect());
    Some(Password(text.trim_end_matches(['\r', '\n']).lines().next()?.to_owned()))
}

//! Who a client is: by its certificate, its password or its token. What a listener asks for is its [`gate::Gate`]; whatever takes longer than
//! microseconds is done [`aside`]. No error of this folder has a secret in its text. Decision 0026.

pub mod aside;
pub mod certificates;
mod distinguished_name;
pub mod gate;
pub mod key_set;
mod mapping_rules;
pub mod oauth;
pub mod pem;
pub mod plain;

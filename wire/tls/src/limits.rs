//! Named bounds on the inputs of this crate.

/// The maximum number of intermediate certificates in a peer's chain. Path building may try every order of
/// them.
pub const INTERMEDIATES_MAX: usize = 5;
/// The maximum size of a keystore, a truststore or a JWKS document.
pub const KEYS_BYTES_MAX: u64 = 1 << 20;

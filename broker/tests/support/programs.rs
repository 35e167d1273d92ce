//! Builds the workspace's other binaries for tests.

use std::path::{Path, PathBuf};
use std::process::Command;

/// Builds the binary of `package` with the broker's profile and returns its path.
///
/// Cargo runs on every call, so the binary is never stale. The command is a subset of `cargo test
/// --workspace` with the same features, so it has nothing to rebuild after that. It names a test target of
/// these packages, because only test builds enable the test features.
pub fn build_binary(package: &str) -> PathBuf {
    let dir = Path::new(env!("CARGO_BIN_EXE_corelane")).parent().unwrap();
    let mut build = Command::new(std::env::var_os("CARGO").expect("tests should be run by cargo"));
    build.args(["test", "--quiet", "--locked", "--workspace", "--test", "black_box", "--no-run"]);
    build.arg("--target-dir").arg(dir.parent().unwrap()).current_dir(env!("CARGO_MANIFEST_DIR"));
    // Remove the package variables that Cargo set for this test. Build scripts, such as that of `ring`, would
    // see them as a change and rerun.
    let inherited = std::env::vars_os().filter_map(|(name, _)| name.into_string().ok());
    for name in inherited.filter(|name| name.starts_with("CARGO_PKG_") || name.starts_with("CARGO_MANIFEST_"))
    {
        build.env_remove(name);
    }
    if !dir.ends_with("debug") {
        build.arg("--profile").arg(dir.file_name().unwrap());
    }
    assert!(build.status().unwrap().success(), "failed to build {package}");
    dir.join(package)
}

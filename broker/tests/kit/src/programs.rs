//! Finds the `corelane` binary, and builds the workspace's other binaries.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{LazyLock, Once};

/// Returns the path of the `corelane` binary under test, which `CORELANE_BIN` overrides.
pub fn program() -> &'static str {
    static SELECTED: LazyLock<Option<String>> = LazyLock::new(|| std::env::var("CORELANE_BIN").ok());
    SELECTED.as_deref().unwrap_or_else(built_program)
}

/// Returns the path of the `corelane` binary that Cargo built for this test. It supports fault injection and the
/// next cluster version.
pub fn built_program() -> &'static str {
    static BUILT: LazyLock<PathBuf> = LazyLock::new(|| {
        let test = std::env::current_exe().unwrap();
        let found = test.ancestors().map(|dir| dir.join("corelane")).find(|path| path.is_file());
        found.expect("Cargo should have built corelane in a directory above the test")
    });
    BUILT.to_str().unwrap()
}

/// Returns the path of the binary of `package`, built with the broker's profile.
///
/// The first call runs Cargo, so that the binary is never stale.
pub fn build_binary(package: &str) -> PathBuf {
    static BUILD: Once = Once::new();
    let dir = Path::new(built_program()).parent().unwrap();
    BUILD.call_once(|| build_workspace_binaries(dir));
    dir.join(package)
}

/// Runs a subset of `cargo test --workspace` with the same features, so there is nothing to rebuild after that. It
/// names a test target of the packages, because only test builds enable the test features.
fn build_workspace_binaries(dir: &Path) {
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
    assert!(build.status().unwrap().success(), "failed to build the binaries");
}

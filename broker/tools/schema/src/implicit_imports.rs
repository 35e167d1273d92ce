//! The `.proto` files that a registered schema may import without a reference.
//!
//! Confluent's serializers never register `google/type/*` and `confluent/*`, and expect every reader to have them.
//! They also omit `google/protobuf/*`, which `protox` includes.

/// Returns the name and the declarations of each file.
pub(crate) fn files() -> impl Iterator<Item = (&'static str, &'static str)> {
    include_str!("implicit_imports.txt").split("// File: ").skip(1).filter_map(|file| file.split_once('\n'))
}

/// Returns the source of a file, or `None` if it is not built in.
pub(crate) fn source(name: &str) -> Option<String> {
    // Older versions of the Python client use this spelling.
    let name = name.replace("confluent/types/", "confluent/type/");
    let (_, declarations) = files().find(|(known, _)| *known == name)?;
    let package = name.rsplit_once('/')?.0.replace('/', ".");
    Some(format!("syntax = \"proto3\";\npackage {package};\n{declarations}"))
}

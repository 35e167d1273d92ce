//! Setting definitions: name, type, default, valid range, scope and description.
//!
//! Each setting is declared once, as an entry in a `settings!` table. That entry generates the typed field,
//! the validation at startup and in alter requests, the `DescribeConfigs` entry, and the row in
//! docs/reference/configuration.md. Validation errors use Kafka's wording (`ConfigDef`, `ConfigException`) because
//! tools display them.

use std::collections::HashSet;

use broker_filter::Filter;

/// The type of a setting as reported to clients (`DescribeConfigs` v3, KIP-569).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// `true` or `false`.
    Boolean,
    /// An arbitrary string.
    String,
    /// A signed 32-bit integer.
    Int,
    /// A signed 16-bit integer.
    Short,
    /// A signed 64-bit integer.
    Long,
    /// A floating-point number.
    Double,
    /// A comma-separated list of strings.
    List,
    /// A sensitive string that is never displayed.
    Password,
}

impl Kind {
    /// Returns the type's code in a `DescribeConfigs` response.
    pub fn code(self) -> i8 {
        match self {
            Self::Boolean => 1,
            Self::String => 2,
            Self::Int => 3,
            Self::Short => 4,
            Self::Long => 5,
            Self::Double => 6,
            Self::List => 7,
            Self::Password => 9,
        }
    }

    /// Returns the type's name as it appears in Kafka's error messages.
    pub fn name(self) -> &'static str {
        match self {
            Self::Boolean => "BOOLEAN",
            Self::String => "STRING",
            Self::Int => "INT",
            Self::Short => "SHORT",
            Self::Long => "LONG",
            Self::Double => "DOUBLE",
            Self::List => "LIST",
            Self::Password => "PASSWORD",
        }
    }
}

/// A constraint on the values of a setting, in addition to its type.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Check {
    /// Any value of the setting's type.
    Any,
    /// An integer greater than or equal to the bound.
    AtLeast(i64),
    /// An integer in the inclusive range.
    Between(i64, i64),
    /// A floating-point number in the inclusive range.
    Fraction(f64, f64),
    /// One of the given strings.
    OneOf(&'static [&'static str]),
    /// A list whose elements are all among the given strings.
    EachOf(&'static [&'static str]),
    /// A non-empty string or list.
    NotEmpty,
    /// The value must be a [`Filter`].
    Filter,
    /// A [log level](crate::log_level), optionally per module.
    LogLevel,
}

/// The level at which a setting is configured, and whether it can be updated dynamically.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Scope {
    /// A static broker setting that is read once at startup.
    ReadOnly,
    /// A broker setting that can be updated dynamically, cluster-wide or per broker (see
    /// [`running`](crate::running)).
    ClusterWide,
    /// A topic setting.
    Topic,
    /// A group setting.
    Group,
}

impl Scope {
    /// Returns the label used in the documentation.
    pub fn name(self) -> &'static str {
        match self {
            Self::ReadOnly => "read-only",
            Self::ClusterWide => "dynamic",
            Self::Topic => "per topic",
            Self::Group => "per group",
        }
    }
}

/// A broker setting that supplies the default for a topic setting.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Synonym {
    /// Name of the broker setting.
    pub name: &'static str,
    /// Factor that converts the broker setting's unit to the topic setting's unit, such as 3,600,000 for
    /// hours to milliseconds.
    pub scale: i64,
}

impl Synonym {
    /// Creates a synonym that has the same unit as the topic setting.
    pub const fn same(name: &'static str) -> Self {
        Self { name, scale: 1 }
    }
}

/// A recognized value that Corelane does not implement yet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Unsupported {
    /// The unsupported value or list element.
    pub value: &'static str,
    /// Explanation that is appended to the error message.
    pub reason: &'static str,
}

/// The definition of one setting.
#[derive(Debug, Clone, Copy)]
pub struct Definition {
    /// The property name.
    pub name: &'static str,
    /// The value type.
    pub kind: Kind,
    /// The default value; `None` means null.
    pub default: Option<&'static str>,
    /// The constraint on valid values.
    pub check: Check,
    /// Where and when the setting can be changed.
    pub scope: Scope,
    /// For a topic setting, the broker settings that supply its default, highest precedence first.
    pub synonyms: &'static [Synonym],
    /// Values that are recognized but rejected as not yet supported.
    pub unsupported: &'static [Unsupported],
    /// The description shown in `DescribeConfigs` and in the documentation.
    pub doc: &'static str,
}

impl Definition {
    /// Default field values for a table entry.
    pub const BASE: Self = Self {
        name: "",
        kind: Kind::String,
        default: None,
        check: Check::Any,
        scope: Scope::ReadOnly,
        synonyms: &[],
        unsupported: &[],
        doc: "",
    };

    /// Validates the type and range of a value, and that it is supported. Surrounding whitespace is ignored.
    pub fn check(&self, text: &str) -> Result<(), InvalidValue> {
        let text = text.trim();
        self.check_kind(text)
            .and_then(|()| self.check_range(text))
            .and_then(|()| self.check_supported(text))
            .map_err(|reason| InvalidValue {
                name: self.name,
                // Kafka reports the parsed number rather than the original string.
                value: self.described(text.to_owned()),
                reason,
                allowed: self.allowed(),
            })
    }

    /// Returns the canonical form in which a value is stored: the shortest equivalent string. A value that
    /// does not parse is only trimmed.
    pub fn canonical(&self, text: &str) -> String {
        let text = text.trim();
        let normalized = match self.kind {
            Kind::Boolean => parse_bool(text).ok().map(|value| value.to_string()),
            Kind::Int | Kind::Short | Kind::Long => text.parse::<i64>().ok().map(|number| number.to_string()),
            Kind::Double => {
                text.parse::<f64>().ok().filter(|number| number.is_finite()).map(|number| number.to_string())
            }
            Kind::List => {
                let mut seen = HashSet::new();
                Some(elements(text).filter(|element| seen.insert(*element)).collect::<Vec<_>>().join(","))
            }
            Kind::String | Kind::Password => None,
        };
        normalized.unwrap_or_else(|| text.to_owned())
    }

    /// Returns a value as Kafka describes it, which for a double is Java's spelling.
    pub fn described(&self, text: String) -> String {
        let number = (self.kind == Kind::Double).then(|| text.trim().parse::<f64>().ok()).flatten();
        number.filter(|number| number.is_finite()).map_or(text, java_double)
    }

    fn check_kind(&self, text: &str) -> Result<(), String> {
        let number = |ok: bool| {
            if ok { Ok(()) } else { Err(format!("Not a number of type {}", self.kind.name())) }
        };
        match self.kind {
            Kind::Boolean => parse_bool(text).map(|_| ()),
            Kind::Int => number(text.parse::<i32>().is_ok()),
            Kind::Short => number(text.parse::<i16>().is_ok()),
            Kind::Long => number(text.parse::<i64>().is_ok()),
            Kind::Double => number(text.parse::<f64>().is_ok_and(f64::is_finite)),
            Kind::String | Kind::List | Kind::Password => Ok(()),
        }
    }

    fn check_range(&self, text: &str) -> Result<(), String> {
        let number = text.parse::<i64>().unwrap_or_default();
        let fraction = text.parse::<f64>().unwrap_or_default();
        match self.check {
            Check::AtLeast(min) | Check::Between(min, _) if number < min => {
                Err(format!("Value must be at least {min}"))
            }
            Check::Between(_, max) if number > max => Err(format!("Value must be no more than {max}")),
            Check::Fraction(min, _) if fraction < min => Err(format!("Value must be at least {min}")),
            Check::Fraction(_, max) if fraction > max => Err(format!("Value must be no more than {max}")),
            Check::OneOf(choices) if !choices.contains(&text) => {
                Err(format!("String must be one of: {}", choices.join(", ")))
            }
            Check::EachOf(choices) if !elements(text).all(|element| choices.contains(&element)) => {
                Err(format!("String must be one of: {}", choices.join(", ")))
            }
            Check::LogLevel => crate::log_level::check(text),
            Check::Filter => {
                Filter::parse(text.trim()).map(drop).map_err(|error| format!("The filter is invalid {error}"))
            }
            Check::NotEmpty
                if text.is_empty() || self.kind == Kind::List && elements(text).next().is_none() =>
            {
                Err("String must be non-empty".to_owned())
            }
            _ => Ok(()),
        }
    }

    fn check_supported(&self, text: &str) -> Result<(), String> {
        let hit = self.unsupported.iter().find(|unsupported| {
            elements(text).any(|element| element.eq_ignore_ascii_case(unsupported.value))
        });
        hit.map_or(Ok(()), |hit| Err(format!("{} is not supported yet: {}", hit.value, hit.reason)))
    }

    /// Describes the allowed values for error messages and the documentation.
    pub fn allowed(&self) -> String {
        let description = match (self.kind, self.check) {
            (_, Check::OneOf(choices)) => format!("one of {}", self.supported_choices(choices)),
            (_, Check::EachOf(choices)) => format!("a list of {}", self.supported_choices(choices)),
            (_, Check::LogLevel) => "a list of LEVEL and MODULE=LEVEL".to_owned(),
            (_, Check::Filter) => "a tag expression or an SQL92 selector".to_owned(),
            (Kind::Boolean, _) => "true or false".to_owned(),
            (Kind::Int, Check::AtLeast(min)) => format!("an integer from {min} to {}", i32::MAX),
            (_, Check::AtLeast(min)) => format!("an integer of at least {min}"),
            (_, Check::Between(min, max)) => format!("an integer from {min} to {max}"),
            (_, Check::Fraction(min, f64::MAX)) => format!("a number of at least {min}"),
            (_, Check::Fraction(min, max)) => format!("a number from {min} to {max}"),
            (Kind::Int | Kind::Short | Kind::Long, _) => "an integer".to_owned(),
            (Kind::Double, _) => "a number".to_owned(),
            (Kind::List, _) => "a comma-separated list".to_owned(),
            (Kind::String, Check::NotEmpty) => "a non-empty string".to_owned(),
            (Kind::String | Kind::Password, _) => "a string".to_owned(),
        };
        if self.kind == Kind::Boolean && !self.unsupported.is_empty() {
            "false".to_owned()
        } else {
            description
        }
    }

    /// Joins the choices that are supported with commas.
    fn supported_choices(&self, choices: &[&str]) -> String {
        let is_supported =
            |choice: &&&str| !self.unsupported.iter().any(|unsupported| unsupported.value == **choice);
        choices.iter().filter(is_supported).copied().collect::<Vec<_>>().join(", ")
    }
}

/// Splits a comma-separated list into trimmed elements, skipping empty ones.
pub fn elements(text: &str) -> impl Iterator<Item = &str> {
    text.split(',').map(str::trim).filter(|element| !element.is_empty())
}

fn parse_bool(text: &str) -> Result<bool, String> {
    if text.eq_ignore_ascii_case("true") {
        Ok(true)
    } else if text.eq_ignore_ascii_case("false") {
        Ok(false)
    } else {
        Err("Expected value to be either true or false".to_owned())
    }
}

/// Formats a finite number as Java's `Double.toString` does, such as `1.0` or `1.0E-4`.
fn java_double(number: f64) -> String {
    if number == 0.0 || (1e-3..1e7).contains(&number.abs()) {
        return format!("{number:?}");
    }
    let text = format!("{number:E}");
    if text.contains('.') { text } else { text.replace('E', ".0E") }
}

/// An invalid setting value. It is displayed in the format of Kafka's `ConfigException`.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("Invalid value {value} for configuration {name}: {reason}")]
pub struct InvalidValue {
    /// Name of the setting.
    pub name: &'static str,
    /// The rejected value.
    pub value: String,
    /// Why the value was rejected, in Kafka's wording.
    pub reason: String,
    /// Description of the allowed values.
    pub allowed: String,
}

/// A Rust type that a setting can be parsed into.
pub trait Setting: Sized {
    /// The setting type reported to clients.
    const KIND: Kind;

    /// Parses a value that has passed [`Definition::check`]. `None` means null.
    ///
    /// # Errors
    /// Returns the reason why `text` is not a valid value of this type.
    fn read(text: Option<&str>) -> Result<Self, String>;
}

macro_rules! setting_numbers {
    ($($ty:ty => $kind:ident),*) => {$(
        impl Setting for $ty {
            const KIND: Kind = Kind::$kind;
            fn read(text: Option<&str>) -> Result<Self, String> {
                let text = text.ok_or("a value is required")?;
                text.trim().parse().map_err(|_| format!("Not a number of type {}", Kind::$kind.name()))
            }
        }
    )*};
}

setting_numbers!(i16 => Short, i32 => Int, u32 => Int, i64 => Long, u64 => Long, f64 => Double);

impl Setting for bool {
    const KIND: Kind = Kind::Boolean;
    fn read(text: Option<&str>) -> Result<Self, String> {
        parse_bool(text.ok_or("a value is required")?.trim())
    }
}

impl Setting for String {
    const KIND: Kind = Kind::String;
    fn read(text: Option<&str>) -> Result<Self, String> {
        Ok(text.ok_or("a value is required")?.trim().to_owned())
    }
}

impl Setting for Filter {
    const KIND: Kind = Kind::String;
    fn read(text: Option<&str>) -> Result<Self, String> {
        Self::parse(text.ok_or("a value is required")?.trim())
            .map_err(|error| format!("The filter is invalid {error}"))
    }
}

impl Setting for Vec<String> {
    const KIND: Kind = Kind::List;
    fn read(text: Option<&str>) -> Result<Self, String> {
        Ok(elements(text.unwrap_or_default()).map(str::to_owned).collect())
    }
}

/// A list setting that has no effect. Its value is stored for tool compatibility but never parsed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct IgnoredList;

impl Setting for IgnoredList {
    const KIND: Kind = Kind::List;
    fn read(_: Option<&str>) -> Result<Self, String> {
        Ok(Self)
    }
}

impl<T: Setting> Setting for Option<T> {
    const KIND: Kind = T::KIND;
    fn read(text: Option<&str>) -> Result<Self, String> {
        text.map(|text| T::read(Some(text))).transpose()
    }
}

/// Declares a table of setting definitions and the struct that holds their typed values.
macro_rules! settings {
    ($(#[$outer:meta])* pub struct $name:ident in $table:ident {
        $($(#[doc = $doc:literal])+ $key:literal => $field:ident: $ty:ty = $default:expr $(, $option:ident: $value:expr)*;)*
    }) => {
        $(#[$outer])*
        #[derive(Debug, Clone, PartialEq)]
        #[allow(clippy::doc_markdown)] // The doc comments are shown to users verbatim.
        pub struct $name { $($(#[doc = $doc])+ pub $field: $ty,)* }

        #[doc = concat!("The setting definitions for [`", stringify!($name), "`].")]
        #[allow(clippy::needless_update)] // An entry may set every field.
        pub static $table: &[$crate::definition::Definition] = &[
            $($crate::definition::Definition {
                name: $key,
                kind: <$ty as $crate::definition::Setting>::KIND,
                default: $default,
                doc: concat!($($doc),+),
                $($option: $value,)*
                ..$crate::definition::Definition::BASE
            },)*
        ];

        impl $name {
            /// Parses every field. `lookup` returns a setting's value by name, including defaults.
            ///
            /// # Errors
            /// Fails on the first value that does not parse, which cannot happen for validated values.
            pub fn read<'a>(
                lookup: impl Fn(&'static str) -> Option<std::borrow::Cow<'a, str>>,
            ) -> Result<Self, $crate::definition::InvalidValue> {
                Self::read_fields(&lookup)
            }

            // This is not generic, because its error paths make it large.
            fn read_fields<'a>(
                lookup: &dyn Fn(&'static str) -> Option<std::borrow::Cow<'a, str>>,
            ) -> Result<Self, $crate::definition::InvalidValue> {
                Ok(Self { $($field: $crate::definition::read_field($key, lookup($key).as_deref())?,)* })
            }
        }
    };
}
pub(crate) use settings;

/// Parses one field of a `settings!` struct.
pub(crate) fn read_field<T: Setting>(name: &'static str, text: Option<&str>) -> Result<T, InvalidValue> {
    T::read(text).map_err(|reason| InvalidValue {
        name,
        value: text.unwrap_or("null").to_owned(),
        reason,
        allowed: String::new(),
    })
}

/// Declares an enum for a setting that takes one of a fixed set of strings.
macro_rules! choice {
    ($(#[$outer:meta])* pub enum $name:ident { $($(#[$inner:meta])* $variant:ident = $word:literal,)* }) => {
        $(#[$outer])*
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum $name { $($(#[$inner])* $variant,)* }

        impl $name {
            /// The accepted strings, in declaration order.
            pub const WORDS: &'static [&'static str] = &[$($word),*];

            /// Returns the configuration string of this variant.
            pub fn word(self) -> &'static str {
                match self { $(Self::$variant => $word,)* }
            }
        }

        impl $crate::definition::Setting for $name {
            const KIND: $crate::definition::Kind = $crate::definition::Kind::String;
            fn read(text: Option<&str>) -> Result<Self, String> {
                match text.map(str::trim) {
                    $(Some($word) => Ok(Self::$variant),)*
                    _ => Err(format!("String must be one of: {}", Self::WORDS.join(", "))),
                }
            }
        }
    };
}
pub(crate) use choice;

#[cfg(test)]
mod tests {
    use super::*;

    const COUNT: Definition =
        Definition { name: "n", kind: Kind::Int, check: Check::Between(1, 9), ..Definition::BASE };

    #[test]
    fn validation_errors_match_kafka_wording() {
        let text = |value: &str| COUNT.check(value).unwrap_err().to_string();
        assert_eq!(text("x"), "Invalid value x for configuration n: Not a number of type INT");
        assert_eq!(text("0"), "Invalid value 0 for configuration n: Value must be at least 1");
        assert_eq!(text("10"), "Invalid value 10 for configuration n: Value must be no more than 9");
        assert_eq!(COUNT.check("10").unwrap_err().allowed, "an integer from 1 to 9");
        COUNT.check(" 9 ").unwrap();
    }

    #[test]
    fn values_are_stored_in_canonical_form() {
        let canonical = |kind, text: &str| Definition { kind, ..COUNT }.canonical(text);
        assert_eq!(canonical(Kind::Long, &format!(" +{}7 ", "0".repeat(32_000))), "7");
        assert_eq!(canonical(Kind::Int, "-1"), "-1");
        assert_eq!(canonical(Kind::Double, "0.5000"), "0.5");
        assert_eq!(canonical(Kind::Boolean, "TRUE"), "true");
        assert_eq!(canonical(Kind::List, "b, a,,b,a"), "b,a");
        assert_eq!(canonical(Kind::String, " x "), "x");
        assert_eq!(canonical(Kind::Long, "x"), "x");
    }

    #[test]
    fn doubles_are_described_as_java_spells_them() {
        let double = Definition { kind: Kind::Double, ..COUNT };
        for java in
            ["0.0", "1.0", "0.001", "1.0E-4", "-2.5E-7", "9999999.0", "1.0E7", "1.7976931348623157E308"]
        {
            assert_eq!(double.described(double.canonical(java)), java);
        }
        assert_eq!(COUNT.described("1".to_owned()), "1");
    }

    #[test]
    fn unsupported_value_is_rejected_by_name() {
        let policy = Definition {
            name: "cleanup.policy",
            kind: Kind::List,
            check: Check::EachOf(&["compact", "delete"]),
            unsupported: &[Unsupported { value: "compact", reason: "compaction is missing" }],
            ..Definition::BASE
        };
        policy.check("delete").unwrap();
        let error = policy.check("delete, compact").unwrap_err();
        assert!(error.to_string().ends_with("compact is not supported yet: compaction is missing"));
        assert_eq!(error.allowed, "a list of delete");
        assert!(policy.check("other").unwrap_err().reason.starts_with("String must be one of"));
    }

    #[test]
    fn list_of_only_commas_is_empty() {
        let list = Definition { kind: Kind::List, check: Check::NotEmpty, ..COUNT };
        for empty in ["", " ", ",", " , ,"] {
            assert_eq!(list.check(empty).unwrap_err().reason, "String must be non-empty", "{empty:?}");
        }
        list.check(",a").unwrap();
    }
}

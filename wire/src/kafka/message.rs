//! The `messages!` macro, which declares every message, and the traits that it implements.
//!
//! A declaration mirrors Kafka's schema for the message:
//!
//! ```text
//! messages! {
//!     api Metadata: MetadataRequest -> MetadataResponse, versions 0-13;
//!     flexible 9+;
//!
//!     /// The `Metadata` request.
//!     struct MetadataRequest {
//!         topics: Option<Vec<MetadataRequestTopic>> [0+ null 1+],
//!         allow_auto_topic_creation: bool [4+] = true,
//!         include_cluster_authorized_operations: bool [8-10],
//!         ...
//!     }
//! }
//! ```
//!
//! The brackets after a field contain:
//!
//! - the versions that have the field, such as `4+` or `8-10`;
//! - `null 1+`: the versions in which an [`Option`] may be null, if not all;
//! - `tag 0`: the tag of a tagged field (KIP-482);
//! - `ignorable`: a non-default value may be dropped in versions that lack the field.
//!
//! `= value` overrides the type's default. `flexible never` declares messages without a compact encoding. A
//! nullable field defaults to null, although Kafka's schemas default to empty, because senders never mean
//! empty.
//!
//! Decoding never panics: any input yields a message or a [`DecodeError`]. An array is never allocated for
//! more elements than the remaining bytes can hold, and unknown tagged fields are skipped. Trailing bytes are
//! left to the caller ([`Reader::remaining`]); Kafka ignores them.

use std::ops::RangeInclusive;

use super::api_key::ApiKey;
use super::reader::{DecodeError, Reader};
use super::writer::Writer;

/// A cooperative yielding hook for long computations, such as encoding or decoding a large message on a
/// shared core.
pub trait Pacer {
    /// Records `work` bytes of work. Returns `true` if the caller should [`pause`](Self::pause).
    fn is_due(&mut self, work: usize) -> bool;

    /// Yields to other tasks.
    fn pause(&mut self) -> impl Future<Output = ()>;
}

/// The work charged to a [`Pacer`] for reading or writing one array element.
pub(crate) const ELEMENT_WORK_BYTES: usize = 64;

/// A message, or a struct nested in one.
pub trait Message: Field + Default {
    /// Returns the wire format of `version`.
    fn form(version: i16) -> WireFormat;

    /// Decodes the fields that exist in `version`. The other fields get their defaults.
    fn decode(r: &mut Reader, version: i16) -> Result<Self, DecodeError> {
        Self::read(r, Self::form(version))
    }

    /// Like [`decode`](Self::decode), but yields periodically.
    fn decode_paced(
        r: &mut Reader,
        version: i16,
        pacer: &mut impl Pacer,
    ) -> impl Future<Output = Result<Self, DecodeError>> {
        Self::read_paced(r, Self::form(version), pacer)
    }

    /// Encodes the fields that exist in `version`.
    ///
    /// Dropping a non-default value of a field that is not ignorable is a bug, which debug builds assert.
    fn encode(&self, w: &mut Writer, version: i16) {
        self.write(w, Self::form(version));
    }

    /// Like [`encode`](Self::encode), but yields periodically.
    fn encode_paced(&self, w: &mut Writer, version: i16, pacer: &mut impl Pacer) -> impl Future<Output = ()> {
        self.write_paced(w, Self::form(version), pacer)
    }

    /// Calls `found` with every `error_code` in the message, including 0, in field order.
    fn error_codes(&self, found: &mut impl FnMut(i16)) {
        self.inner_error_codes(found);
    }

    /// Drops the message incrementally, calling `found` with every `error_code` in unspecified order.
    ///
    /// Dropping a large message takes as long as encoding it, so this yields periodically.
    fn drop_paced(self, found: &mut impl FnMut(i16), pacer: &mut impl Pacer) -> impl Future<Output = ()> {
        self.drop_paced_inner(found, pacer)
    }
}

/// A request message and its API.
pub trait Request: Message {
    /// The API key.
    const API_KEY: ApiKey;
    /// The versions that are valid in Kafka 4.3.1.
    const VERSIONS: RangeInclusive<i16>;
    /// The response message.
    type Response: Message;

    /// Returns `true` if `version` uses compact encodings and tagged fields (KIP-482), including in the
    /// header.
    fn flexible(version: i16) -> bool;
}

/// The version and encoding with which a message's fields are written.
#[derive(Clone, Copy, Debug)]
pub struct WireFormat {
    /// The message version.
    pub version: i16,
    /// Whether the version uses compact lengths and tagged fields.
    pub flexible: bool,
}

/// A type that can be a message field.
pub trait Field: Sized {
    /// Returns the minimum encoded size of a value.
    fn min_len(form: WireFormat) -> usize;
    /// Reads a value.
    fn read(r: &mut Reader, form: WireFormat) -> Result<Self, DecodeError>;
    /// Writes the value.
    fn write(&self, w: &mut Writer, form: WireFormat);

    /// Whether a value can contain an array, and can therefore be large.
    const HOLDS_ARRAYS: bool = false;

    /// Reads a value, yielding between the elements of long arrays.
    fn read_paced(
        r: &mut Reader,
        form: WireFormat,
        _pace: &mut impl Pacer,
    ) -> impl Future<Output = Result<Self, DecodeError>> {
        async move { Self::read(r, form) }
    }

    /// Writes the value, yielding between the elements of long arrays.
    fn write_paced(
        &self,
        w: &mut Writer,
        form: WireFormat,
        _pace: &mut impl Pacer,
    ) -> impl Future<Output = ()> {
        async move { self.write(w, form) }
    }

    /// Returns the number of array elements at any depth, counting long strings as several. Counting stops
    /// once the value is too large for one step.
    #[inline]
    fn elements(&self) -> usize {
        0
    }

    /// Reports the error codes of nested structs. See [`Message::error_codes`].
    fn inner_error_codes(&self, _found: &mut impl FnMut(i16)) {}

    /// Drops the value incrementally. See [`Message::drop_paced`].
    fn drop_paced_inner(
        self,
        found: &mut impl FnMut(i16),
        _pace: &mut impl Pacer,
    ) -> impl Future<Output = ()> {
        async move { self.inner_error_codes(found) }
    }
}

/// A field type that has a null encoding.
pub trait Nullable: Field {
    /// Reads a value or a null.
    fn read_nullable(r: &mut Reader, form: WireFormat) -> Result<Option<Self>, DecodeError>;
    /// Like [`read_nullable`](Self::read_nullable), but yields between the elements of long arrays.
    fn read_nullable_paced(
        r: &mut Reader,
        form: WireFormat,
        _pace: &mut impl Pacer,
    ) -> impl Future<Output = Result<Option<Self>, DecodeError>> {
        async move { Self::read_nullable(r, form) }
    }
    /// Writes a value or a null.
    fn write_nullable(this: Option<&Self>, w: &mut Writer, form: WireFormat);
    /// Writes the marker that precedes a non-null value. Types that encode null in their length have none.
    fn write_present(_w: &mut Writer) {}
}

/// Panics with the name of a field whose value cannot be encoded in `version`.
#[cfg(debug_assertions)]
pub(super) fn assert_encodable(is_encodable: bool, message: &str, field: &str, version: i16) {
    assert!(is_encodable, "{message}.{field} is not in version {version}, or is not nullable in it");
}

/// Evaluates to `true` if a version is in the field's range (`4+` or `8-10`).
macro_rules! field_in {
    ($version:expr, 0 + $($rest:tt)*) => {
        true
    };
    ($version:expr, $from:literal + $($rest:tt)*) => {
        $version >= $from
    };
    ($version:expr, $from:literal - $to:literal $($rest:tt)*) => {
        ($from..=$to).contains(&$version)
    };
}

/// Evaluates to the tag of a tagged field.
macro_rules! field_tag {
    (tag $tag:literal $($rest:tt)*) => { $tag };
    ($skipped:tt $($rest:tt)*) => { field_tag!($($rest)*) };
}

/// Expands to the first block for a tagged field, and to the second one otherwise.
///
/// This macro and `if_nested` choose during expansion, because the compiler would otherwise type-check and
/// instantiate the unused branch for each of about a thousand fields.
macro_rules! if_tagged {
    ([] $then:tt else $otherwise:tt) => { $otherwise };
    ([tag $($rest:tt)*] $then:tt else $otherwise:tt) => { $then };
    ([$skipped:tt $($rest:tt)*] $($blocks:tt)+) => { if_tagged!([$($rest)*] $($blocks)+) };
}

/// Expands to the first block for an array or a struct, which may have to yield, and to the second one for a
/// scalar. The brackets contain the names in the field's type, outermost first.
macro_rules! if_nested {
    ([Option $inner:ident] $($blocks:tt)+) => { if_nested!([$inner] $($blocks)+) };
    (
        [$(bool)? $(i8)? $(i16)? $(u16)? $(i32)? $(i64)? $(Float64)? $(Uuid)? $(Str)? $(Bytes)?]
        $then:tt else $otherwise:tt
    ) => { $otherwise };
    ($names:tt $then:tt else $otherwise:tt) => { $then };
}

/// Evaluates to `true` if the value is null in a version that does not allow it.
macro_rules! field_has_invalid_null {
    ($value:expr, $version:expr,) => { false };
    ($value:expr, $version:expr, null $from:literal + $($rest:tt)*) => { $version < $from && $value.is_none() };
    ($value:expr, $version:expr, $skipped:tt $($rest:tt)*) => {
        field_has_invalid_null!($value, $version, $($rest)*)
    };
}

/// Evaluates to `true` if the field is ignorable.
#[cfg(debug_assertions)]
macro_rules! field_ignorable {
    () => { false };
    (ignorable $($rest:tt)*) => { true };
    ($skipped:tt $($rest:tt)*) => { field_ignorable!($($rest)*) };
}

/// Evaluates to the field's default value.
macro_rules! field_default {
    ($ty:ty) => {
        <$ty as Default>::default()
    };
    ($ty:ty = $default:expr) => {{
        let default: $ty = $default;
        default
    }};
}

/// Reports the field if it is an error code, or else the error codes nested in it.
macro_rules! field_error_codes {
    ($this:ident, error_code, $found:ident) => {
        $found($this.error_code)
    };
    ($this:ident, $field:ident, $found:ident) => {
        $crate::kafka::message::Field::inner_error_codes(&$this.$field, $found)
    };
}

/// Marks the writer's position if the field is the throttle time.
macro_rules! field_mark_position {
    (throttle_time_ms, $w:ident) => {
        $w.mark_throttle_time()
    };
    ($field:ident, $w:ident) => {};
}

/// Evaluates to `true` if a version is flexible.
macro_rules! flexible_in {
    ($version:expr, never) => {
        false
    };
    ($version:expr, $from:literal +) => {
        $version >= $from
    };
}

/// Expands to the body of a struct's decoder. `$read` reads one field, and `$before_tag` runs before each tagged
/// field.
macro_rules! read_fields {
    (
        $r:ident, $form:ident, $before_tag:block,
        $( $field:ident: $ty:ty [$($spec:tt)+] $(= $default:expr)? => $read:expr, )*
    ) => {{
        $(
            let mut $field: $ty = if_tagged!([$($spec)+] { field_default!($ty $(= $default)?) } else {
                if field_in!($form.version, $($spec)+) {
                    let value: $ty = $read?;
                    if field_has_invalid_null!(value, $form.version, $($spec)+) {
                        return Err(DecodeError::Null);
                    }
                    value
                } else {
                    field_default!($ty $(= $default)?)
                }
            });
        )*
        if $form.flexible {
            for _ in 0..$r.uvarint()? {
                $before_tag
                let (tag, outer) = $r.enter_tag()?;
                $( if_tagged!([$($spec)+] {
                    if tag == field_tag!($($spec)+) && field_in!($form.version, $($spec)+) {
                        $field = $read?;
                        $r.leave_tag(outer)?;
                        continue;
                    }
                } else {}); )*
                $r.skip_rest();
                $r.leave_tag(outer)?;
            }
        }
        Ok(Self { $( $field, )* })
    }};
}

/// Declares the messages of one API, or structs that belong to no API. See the module documentation.
macro_rules! messages {
    (
        api $key:ident: $request:ident -> $response:ident, versions $min:literal - $max:literal;
        $($structs:tt)+
    ) => {
        impl $crate::kafka::message::Request for $request {
            const API_KEY: $crate::kafka::api_key::ApiKey = $crate::kafka::api_key::ApiKey::$key;
            const VERSIONS: std::ops::RangeInclusive<i16> = $min..=$max;
            type Response = $response;

            fn flexible(version: i16) -> bool {
                Self::API_KEY.is_flexible(version)
            }
        }
        messages! { $($structs)+ }
    };
    (flexible never; $($structs:tt)+) => { message_structs! { [never] $($structs)+ } };
    (flexible $from:literal +; $($structs:tt)+) => { message_structs! { [$from +] $($structs)+ } };
}

/// Expands each struct with the flexible versions of its message. Each field's type is also passed as a list of
/// names for `if_nested`, because a macro cannot look inside a `ty` fragment.
macro_rules! message_structs {
    ($flexible:tt $(
        $(#[$meta:meta])*
        struct $name:ident { $(
            $(#[$field_meta:meta])*
            $field:ident: $outer:ident $(<$inner:ident $(>)? $(<$element:ident>>)?)?
                [$($spec:tt)+] $(= $default:expr)?,
        )* }
    )+) => { $(
        message_struct! {
            $flexible
            $(#[$meta])*
            struct $name { $(
                $(#[$field_meta])*
                $field: [$outer $($inner)?] $outer $(<$inner $(<$element>)?>)? [$($spec)+] $(= $default)?,
            )* }
        }
    )+ };
}

/// Declares one struct with its defaults, decoder and encoder.
macro_rules! message_struct {
    (
        [$($flexible:tt)+]
        $(#[$meta:meta])*
        struct $name:ident {
            $( $(#[$field_meta:meta])* $field:ident: $names:tt $ty:ty [$($spec:tt)+] $(= $default:expr)?, )*
        }
    ) => {
        $(#[$meta])*
        #[derive(Clone, Debug, PartialEq)]
        #[allow(missing_docs, clippy::struct_excessive_bools)]
        pub struct $name {
            $( $(#[$field_meta])* pub $field: $ty, )*
        }

        impl Default for $name {
            fn default() -> Self {
                Self { $( $field: field_default!($ty $(= $default)?), )* }
            }
        }

        impl $crate::kafka::message::Message for $name {
            #[inline]
            fn form(version: i16) -> $crate::kafka::message::WireFormat {
                $crate::kafka::message::WireFormat { version, flexible: flexible_in!(version, $($flexible)+) }
            }
        }

        // The anonymous constant limits the scope of the imports.
        #[allow(unused_mut, unused_variables, clippy::too_many_lines, clippy::needless_continue, clippy::unused_self)]
        const _: () = {
            use $crate::kafka::message::{ELEMENT_WORK_BYTES, Field, Nullable, Pacer, WireFormat};
            use $crate::kafka::reader::{DecodeError, Reader};
            use $crate::kafka::writer::Writer;

            impl $name {
                /// Asserts in debug builds that `version` can represent the value of every field.
                #[inline]
                fn debug_assert_encodable(&self, version: i16) {
                    #[cfg(debug_assertions)]
                    for (field, is_encodable) in [$((
                        stringify!($field),
                        if field_in!(version, $($spec)+) {
                            !field_has_invalid_null!(self.$field, version, $($spec)+)
                        } else {
                            field_ignorable!($($spec)+) || self.$field == field_default!($ty $(= $default)?)
                        },
                    ),)*] {
                        $crate::kafka::message::assert_encodable(is_encodable, stringify!($name), field, version);
                    }
                }

                /// Writes the tagged fields that differ from their defaults, preceded by their count.
                #[inline]
                fn write_tagged_fields(&self, w: &mut Writer, form: WireFormat) {
                    if !form.flexible {
                        return;
                    }
                    let mut count = 0_u32;
                    $( if_tagged!([$($spec)+] {
                        if field_in!(form.version, $($spec)+) && self.$field != field_default!($ty $(= $default)?) {
                            count += 1;
                        }
                    } else {}); )*
                    w.put_uvarint(count);
                    $( if_tagged!([$($spec)+] {
                        if field_in!(form.version, $($spec)+) && self.$field != field_default!($ty $(= $default)?) {
                            w.put_tagged(field_tag!($($spec)+), |w| Field::write(&self.$field, w, form));
                        }
                    } else {}); )*
                }
            }

            impl Field for $name {
                const HOLDS_ARRAYS: bool = false $( || <$ty as Field>::HOLDS_ARRAYS )*;

                #[inline]
                fn min_len(form: WireFormat) -> usize {
                    let mut len = usize::from(form.flexible);
                    $( if_tagged!([$($spec)+] {} else {
                        if field_in!(form.version, $($spec)+) {
                            len += <$ty as Field>::min_len(form);
                        }
                    }); )*
                    len
                }

                fn read(r: &mut Reader, form: WireFormat) -> Result<Self, DecodeError> {
                    read_fields!(r, form, {}, $( $field: $ty [$($spec)+] $(= $default)? => Field::read(r, form), )*)
                }

                async fn read_paced(r: &mut Reader, form: WireFormat, pacer: &mut impl Pacer) -> Result<Self, DecodeError> {
                    read_fields!(r, form, { if pacer.is_due(ELEMENT_WORK_BYTES) { pacer.pause().await; } }, $(
                        $field: $ty [$($spec)+] $(= $default)? => if_nested!($names {
                            <$ty as Field>::read_paced(r, form, pacer).await
                        } else {
                            Field::read(r, form)
                        }),
                    )*)
                }

                fn write(&self, w: &mut Writer, form: WireFormat) {
                    self.debug_assert_encodable(form.version);
                    $( if_tagged!([$($spec)+] {} else {
                        if field_in!(form.version, $($spec)+) {
                            field_mark_position!($field, w);
                            Field::write(&self.$field, w, form);
                        }
                    }); )*
                    self.write_tagged_fields(w, form);
                }

                async fn write_paced(&self, w: &mut Writer, form: WireFormat, pacer: &mut impl Pacer) {
                    self.debug_assert_encodable(form.version);
                    $( if_tagged!([$($spec)+] {} else {
                        if field_in!(form.version, $($spec)+) {
                            field_mark_position!($field, w);
                            if_nested!($names {
                                Field::write_paced(&self.$field, w, form, pacer).await;
                            } else {
                                Field::write(&self.$field, w, form);
                            });
                        }
                    }); )*
                    self.write_tagged_fields(w, form);
                }

                #[inline]
                fn elements(&self) -> usize {
                    0 $( + Field::elements(&self.$field) )*
                }

                fn inner_error_codes(&self, found: &mut impl FnMut(i16)) {
                    $( field_error_codes!(self, $field, found); )*
                }

                async fn drop_paced_inner(self, found: &mut impl FnMut(i16), pacer: &mut impl Pacer) {
                    $( if_nested!($names {
                        Field::drop_paced_inner(self.$field, found, pacer).await;
                    } else {
                        field_error_codes!(self, $field, found);
                    }); )*
                }
            }

            // Few structs are nullable. `#[inline]` generates code only for those.
            impl Nullable for $name {
                #[inline]
                fn read_nullable(r: &mut Reader, form: WireFormat) -> Result<Option<Self>, DecodeError> {
                    if r.i8()? < 0 { Ok(None) } else { Field::read(r, form).map(Some) }
                }

                #[inline]
                fn write_nullable(this: Option<&Self>, w: &mut Writer, form: WireFormat) {
                    let Some(this) = this else { return w.put_i8(-1) };
                    Self::write_present(w);
                    Field::write(this, w, form);
                }

                #[inline]
                fn write_present(w: &mut Writer) {
                    w.put_i8(1);
                }
            }
        };

        #[cfg(feature = "sample")]
        impl $crate::kafka::sample::Sample for $name {
            fn sample(rng: &mut $crate::kafka::sample::SampleRng, form: $crate::kafka::message::WireFormat) -> Self {
                Self {
                    $(
                        $field: if field_in!(form.version, $($spec)+) {
                            rng.allow_null = !field_has_invalid_null!(None::<()>, form.version, $($spec)+);
                            $crate::kafka::sample::Sample::sample(rng, form)
                        } else {
                            field_default!($ty $(= $default)?)
                        },
                    )*
                }
            }
        }
    };
}

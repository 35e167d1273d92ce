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
pub trait Message: Sized + Default {
    /// Returns the wire format of `version`.
    fn form(version: i16) -> WireFormat;

    /// Decodes the fields that exist in `version`. The other fields get their defaults.
    fn decode(r: &mut Reader, version: i16) -> Result<Self, DecodeError>;

    /// Like [`decode`](Self::decode), but yields periodically.
    fn decode_paced(
        r: &mut Reader,
        version: i16,
        pace: &mut impl Pacer,
    ) -> impl Future<Output = Result<Self, DecodeError>>;

    /// Encodes the fields that exist in `version`.
    ///
    /// Dropping a non-default value of a field that is not ignorable is a bug, which debug builds assert.
    fn encode(&self, w: &mut Writer, version: i16);

    /// Like [`encode`](Self::encode), but yields periodically.
    fn encode_paced(&self, w: &mut Writer, version: i16, pace: &mut impl Pacer) -> impl Future<Output = ()>;

    /// Calls `found` with every `error_code` in the message, including 0, in field order.
    fn error_codes(&self, found: &mut impl FnMut(i16));

    /// Drops the message incrementally, calling `found` with every `error_code` in unspecified order.
    ///
    /// Dropping a large message takes as long as encoding it, so this yields periodically.
    fn drop_paced(self, found: &mut impl FnMut(i16), pace: &mut impl Pacer) -> impl Future<Output = ()>;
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

    /// Returns `true` if the value is null.
    fn is_null(&self) -> bool {
        false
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

/// Evaluates to `true` if a version is in the field's range (`4+` or `8-10`).
macro_rules! field_in {
    ($version:expr, $from:literal + $($rest:tt)*) => {
        $version >= $from
    };
    ($version:expr, $from:literal - $to:literal $($rest:tt)*) => {
        ($from..=$to).contains(&$version)
    };
}

/// Evaluates to the field's tag, if it has one.
macro_rules! field_tag {
    () => { None::<u32> };
    (tag $tag:literal $($rest:tt)*) => { Some::<u32>($tag) };
    ($skipped:tt $($rest:tt)*) => { field_tag!($($rest)*) };
}

/// Evaluates to the first version in which the field may be null.
macro_rules! field_null_from {
    () => { 0_i16 };
    (null $from:literal + $($rest:tt)*) => { $from };
    ($skipped:tt $($rest:tt)*) => { field_null_from!($($rest)*) };
}

/// Evaluates to `true` if the field is ignorable.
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

/// Like `field_error_codes`, but also drops the field.
macro_rules! field_drop_paced {
    ($this:ident, error_code, $found:ident, $pace:ident) => {
        $found($this.error_code)
    };
    ($this:ident, $field:ident, $found:ident, $pace:ident) => {
        $crate::kafka::message::Field::drop_paced_inner($this.$field, $found, $pace).await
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

/// Expands each struct with the flexible versions of its message.
macro_rules! message_structs {
    ($flexible:tt $( $(#[$meta:meta])* struct $name:ident { $($fields:tt)* } )+) => {
        $( message_struct! { $flexible $(#[$meta])* struct $name { $($fields)* } } )+
    };
}

/// Declares one struct with its defaults, decoder and encoder.
macro_rules! message_struct {
    (
        [$($flexible:tt)+]
        $(#[$meta:meta])*
        struct $name:ident {
            $( $(#[$field_meta:meta])* $field:ident: $ty:ty [$($spec:tt)+] $(= $default:expr)?, )*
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
            fn form(version: i16) -> $crate::kafka::message::WireFormat {
                $crate::kafka::message::WireFormat { version, flexible: flexible_in!(version, $($flexible)+) }
            }

            fn decode(
                r: &mut $crate::kafka::reader::Reader,
                version: i16,
            ) -> Result<Self, $crate::kafka::reader::DecodeError> {
                $crate::kafka::message::Field::read(r, Self::form(version))
            }

            async fn decode_paced(
                r: &mut $crate::kafka::reader::Reader,
                version: i16,
                pace: &mut impl $crate::kafka::message::Pacer,
            ) -> Result<Self, $crate::kafka::reader::DecodeError> {
                <Self as $crate::kafka::message::Field>::read_paced(r, Self::form(version), pace).await
            }

            fn encode(&self, w: &mut $crate::kafka::writer::Writer, version: i16) {
                $crate::kafka::message::Field::write(self, w, Self::form(version));
            }

            async fn encode_paced(
                &self,
                w: &mut $crate::kafka::writer::Writer,
                version: i16,
                pace: &mut impl $crate::kafka::message::Pacer,
            ) {
                $crate::kafka::message::Field::write_paced(self, w, Self::form(version), pace).await;
            }

            fn error_codes(&self, found: &mut impl FnMut(i16)) {
                $crate::kafka::message::Field::inner_error_codes(self, found);
            }

            async fn drop_paced(self, found: &mut impl FnMut(i16), pace: &mut impl $crate::kafka::message::Pacer) {
                $crate::kafka::message::Field::drop_paced_inner(self, found, pace).await;
            }
        }

        #[allow(unused_mut, clippy::too_many_lines, clippy::cognitive_complexity)]
        impl $crate::kafka::message::Field for $name {
            fn inner_error_codes(&self, found: &mut impl FnMut(i16)) {
                $( field_error_codes!(self, $field, found); )*
                let _ = found;
            }

            async fn drop_paced_inner(
                self,
                found: &mut impl FnMut(i16),
                pace: &mut impl $crate::kafka::message::Pacer,
            ) {
                $( field_drop_paced!(self, $field, found, pace); )*
                let _ = (found, pace);
            }

            fn min_len(form: $crate::kafka::message::WireFormat) -> usize {
                let mut len = usize::from(form.flexible);
                $(
                    if field_tag!($($spec)+).is_none() && field_in!(form.version, $($spec)+) {
                        len += <$ty as $crate::kafka::message::Field>::min_len(form);
                    }
                )*
                len
            }

            fn read(
                r: &mut $crate::kafka::reader::Reader,
                form: $crate::kafka::message::WireFormat,
            ) -> Result<Self, $crate::kafka::reader::DecodeError> {
                $(
                    let mut $field: $ty = if field_tag!($($spec)+).is_none() && field_in!(form.version, $($spec)+) {
                        let value: $ty = $crate::kafka::message::Field::read(r, form)?;
                        if form.version < field_null_from!($($spec)+) && $crate::kafka::message::Field::is_null(&value) {
                            return Err($crate::kafka::reader::DecodeError::Null);
                        }
                        value
                    } else {
                        field_default!($ty $(= $default)?)
                    };
                )*
                if form.flexible {
                    for _ in 0..r.uvarint()? {
                        let (tag, outer) = r.enter_tag()?;
                        $(
                            if field_tag!($($spec)+) == Some(tag) && field_in!(form.version, $($spec)+) {
                                $field = $crate::kafka::message::Field::read(r, form)?;
                            } else
                        )* {
                            r.skip_rest();
                        }
                        r.leave_tag(outer)?;
                    }
                }
                Ok(Self { $( $field, )* })
            }

            const HOLDS_ARRAYS: bool = false $( || <$ty as $crate::kafka::message::Field>::HOLDS_ARRAYS )*;

            async fn read_paced(
                r: &mut $crate::kafka::reader::Reader,
                form: $crate::kafka::message::WireFormat,
                pace: &mut impl $crate::kafka::message::Pacer,
            ) -> Result<Self, $crate::kafka::reader::DecodeError> {
                $(
                    let mut $field: $ty = if field_tag!($($spec)+).is_none() && field_in!(form.version, $($spec)+) {
                        let value = <$ty as $crate::kafka::message::Field>::read_paced(r, form, pace).await?;
                        if form.version < field_null_from!($($spec)+) && $crate::kafka::message::Field::is_null(&value) {
                            return Err($crate::kafka::reader::DecodeError::Null);
                        }
                        value
                    } else {
                        field_default!($ty $(= $default)?)
                    };
                )*
                if form.flexible {
                    for _ in 0..r.uvarint()? {
                        if pace.is_due($crate::kafka::message::ELEMENT_WORK_BYTES) {
                            pace.pause().await;
                        }
                        let (tag, outer) = r.enter_tag()?;
                        $(
                            if field_tag!($($spec)+) == Some(tag) && field_in!(form.version, $($spec)+) {
                                $field = <$ty as $crate::kafka::message::Field>::read_paced(r, form, pace).await?;
                            } else
                        )* {
                            r.skip_rest();
                        }
                        r.leave_tag(outer)?;
                    }
                }
                Ok(Self { $( $field, )* })
            }

            fn write(&self, w: &mut $crate::kafka::writer::Writer, form: $crate::kafka::message::WireFormat) {
                let mut tagged = 0_u32;
                $(
                    if !(field_in!(form.version, $($spec)+)) {
                        debug_assert!(
                            field_ignorable!($($spec)+) || self.$field == field_default!($ty $(= $default)?),
                            concat!(stringify!($name), ".", stringify!($field), " is not in version {}"),
                            form.version
                        );
                    } else if field_tag!($($spec)+).is_some() {
                        tagged += u32::from(self.$field != field_default!($ty $(= $default)?));
                    } else {
                        debug_assert!(
                            form.version >= field_null_from!($($spec)+)
                                || !$crate::kafka::message::Field::is_null(&self.$field),
                            concat!(stringify!($name), ".", stringify!($field), " is not nullable in version {}"),
                            form.version
                        );
                        field_mark_position!($field, w);
                        $crate::kafka::message::Field::write(&self.$field, w, form);
                    }
                )*
                if !form.flexible {
                    return;
                }
                w.put_uvarint(tagged);
                if tagged > 0 {
                    $(
                        if let Some(tag) = field_tag!($($spec)+)
                            && field_in!(form.version, $($spec)+)
                            && self.$field != field_default!($ty $(= $default)?)
                        {
                            w.put_tagged(tag, |w| $crate::kafka::message::Field::write(&self.$field, w, form));
                        }
                    )*
                }
            }

            async fn write_paced(
                &self,
                w: &mut $crate::kafka::writer::Writer,
                form: $crate::kafka::message::WireFormat,
                pace: &mut impl $crate::kafka::message::Pacer,
            ) {
                let _ = &pace;
                let mut tagged = 0_u32;
                $(
                    if !(field_in!(form.version, $($spec)+)) {
                        debug_assert!(
                            field_ignorable!($($spec)+) || self.$field == field_default!($ty $(= $default)?),
                            concat!(stringify!($name), ".", stringify!($field), " is not in version {}"),
                            form.version
                        );
                    } else if field_tag!($($spec)+).is_some() {
                        tagged += u32::from(self.$field != field_default!($ty $(= $default)?));
                    } else {
                        debug_assert!(
                            form.version >= field_null_from!($($spec)+)
                                || !$crate::kafka::message::Field::is_null(&self.$field),
                            concat!(stringify!($name), ".", stringify!($field), " is not nullable in version {}"),
                            form.version
                        );
                        field_mark_position!($field, w);
                        $crate::kafka::message::Field::write_paced(&self.$field, w, form, pace).await;
                    }
                )*
                if !form.flexible {
                    return;
                }
                w.put_uvarint(tagged);
                if tagged > 0 {
                    $(
                        if let Some(tag) = field_tag!($($spec)+)
                            && field_in!(form.version, $($spec)+)
                            && self.$field != field_default!($ty $(= $default)?)
                        {
                            w.put_tagged(tag, |w| $crate::kafka::message::Field::write(&self.$field, w, form));
                        }
                    )*
                }
            }

            #[inline]
            fn elements(&self) -> usize {
                0 $( + $crate::kafka::message::Field::elements(&self.$field) )*
            }

        }

        #[cfg(feature = "sample")]
        impl $crate::kafka::sample::Sample for $name {
            fn sample(rng: &mut $crate::kafka::sample::SampleRng, form: $crate::kafka::message::WireFormat) -> Self {
                Self {
                    $(
                        $field: if field_in!(form.version, $($spec)+) {
                            rng.allow_null = form.version >= field_null_from!($($spec)+);
                            $crate::kafka::sample::Sample::sample(rng, form)
                        } else {
                            field_default!($ty $(= $default)?)
                        },
                    )*
                }
            }
        }

        impl $crate::kafka::message::Nullable for $name {
            fn read_nullable(
                r: &mut $crate::kafka::reader::Reader,
                form: $crate::kafka::message::WireFormat,
            ) -> Result<Option<Self>, $crate::kafka::reader::DecodeError> {
                if r.i8()? < 0 { Ok(None) } else { $crate::kafka::message::Field::read(r, form).map(Some) }
            }

            fn write_nullable(
                this: Option<&Self>,
                w: &mut $crate::kafka::writer::Writer,
                form: $crate::kafka::message::WireFormat,
            ) {
                let Some(this) = this else { return w.put_i8(-1) };
                Self::write_present(w);
                $crate::kafka::message::Field::write(this, w, form);
            }

            fn write_present(w: &mut $crate::kafka::writer::Writer) {
                w.put_i8(1);
            }
        }
    };
}

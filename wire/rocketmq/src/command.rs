//! Frames, which RocketMQ calls `RemotingCommand`.
//!
//! A frame consists of the length of the rest (4 bytes), the header's encoding (1), the header's length (3), the
//! header and the body.

use bytes::{Buf as _, BufMut as _, Bytes};

use crate::cursor::{Cursor, lossy, put_prefixed};
use crate::error::DecodeError;
use crate::fields::Fields;
use crate::json::{Parser, put_string, unescape};
use crate::limits::HEADER_BYTES_MAX;

/// The bit of [`Command::flag`] that marks a response.
pub const FLAG_RESPONSE: i32 = 1;
/// The bit of [`Command::flag`] that marks a request without a response.
pub const FLAG_ONEWAY: i32 = 2;
/// The language of the Java client, which the broker also reports.
pub const LANGUAGE_JAVA: u8 = 0;
/// The version that the broker reports: the ordinal of 4.9.8 in RocketMQ's `MQVersion`.
pub const VERSION: i32 = 409;

/// The names of the languages, by their number in a binary header.
const LANGUAGES: [&str; 13] = [
    "JAVA", "CPP", "DOTNET", "PYTHON", "DELPHI", "ERLANG", "RUBY", "OTHER", "HTTP", "GO", "PHP", "OMS",
    "RUST",
];
const LANGUAGE_OTHER: u8 = 7;
/// Room for the response to a send or a pull, so that an empty buffer grows only once.
const USUAL_HEAD_BYTES: usize = 384;

/// The encoding of a header.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Encoding {
    /// JSON, the default of the Java and C++ clients.
    #[default]
    Json = 0,
    /// The format that RocketMQ calls `ROCKETMQ`, in which the code and the version have 16 bits.
    Binary = 1,
}

/// A request or a response.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Command {
    /// The request code or response code.
    pub code: i32,
    /// The sender's programming language; see [`language_name`].
    pub language: u8,
    /// The ordinal of the sender's version.
    pub version: i32,
    /// The correlation ID, which a response repeats.
    pub opaque: i32,
    /// [`FLAG_RESPONSE`], [`FLAG_ONEWAY`] or 0.
    pub flag: i32,
    /// The encoding of the header.
    pub encoding: Encoding,
    /// The reason for a failure.
    pub remark: Option<String>,
    /// The arguments or results.
    pub fields: Fields,
    /// The body. Unless it is empty, it shares the memory of its frame.
    pub body: Bytes,
}

/// Returns the name of a [`Command::language`], or `OTHER` if it is unknown.
pub fn language_name(language: u8) -> &'static str {
    LANGUAGES.get(usize::from(language)).copied().unwrap_or("OTHER")
}

impl Command {
    /// Returns an empty request with the broker's language and version.
    pub fn new(code: i32, encoding: Encoding) -> Self {
        Self {
            code,
            language: LANGUAGE_JAVA,
            version: VERSION,
            opaque: 0,
            flag: 0,
            encoding,
            remark: None,
            fields: Fields::new(),
            body: Bytes::new(),
        }
    }

    /// Returns whether this is a response.
    pub fn is_response(&self) -> bool {
        self.flag & FLAG_RESPONSE != 0
    }

    /// Returns whether the sender expects no response.
    pub fn is_oneway(&self) -> bool {
        self.flag & FLAG_ONEWAY != 0
    }

    /// Decodes the bytes that follow a frame's length.
    ///
    /// # Errors
    /// Fails if the header is malformed or exceeds a limit. No response is possible then, so close the connection.
    pub fn decode(mut frame: Bytes) -> Result<Self, DecodeError> {
        let mut cursor = Cursor(&frame);
        let [encoding] = cursor.array()?;
        let header = cursor.prefixed::<3>()?;
        if header.len() > HEADER_BYTES_MAX {
            return Err(DecodeError::Malformed("the header is too large"));
        }
        let mut command = match encoding {
            0 => Self::decode_json(&lossy(header))?,
            1 => Self::decode_binary(Cursor(header))?,
            _ => return Err(DecodeError::Malformed("the header's encoding is unknown")),
        };
        let body_bytes = cursor.0.len();
        if body_bytes > 0 {
            frame.advance(frame.len() - body_bytes);
            command.body = frame;
        }
        Ok(command)
    }

    /// Appends the whole frame except for the body, which must follow it on the connection.
    pub fn encode_head(&self, out: &mut Vec<u8>) {
        let start = out.len();
        out.reserve(USUAL_HEAD_BYTES);
        out.extend_from_slice(&[0, 0, 0, 0, self.encoding as u8]);
        put_prefixed::<3>(out, |out| match self.encoding {
            Encoding::Json => self.encode_json(out),
            Encoding::Binary => self.encode_binary(out),
        });
        let len = out.len() - start - 4 + self.body.len();
        out[start..start + 4].copy_from_slice(&(len as u32).to_be_bytes());
    }

    fn decode_json(header: &str) -> Result<Self, DecodeError> {
        let fields = Fields::with_capacity(header.len());
        let mut command =
            Self { language: LANGUAGE_OTHER, version: 0, fields, ..Self::new(0, Encoding::Json) };
        Parser(header).object(|parser, key| {
            match key {
                "code" => command.code = parser.number("code")?,
                "version" => command.version = parser.number("version")?,
                "opaque" => command.opaque = parser.number("opaque")?,
                "flag" => command.flag = parser.number("flag")?,
                "language" => {
                    command.language = parser.scalar()?.and_then(language).unwrap_or(LANGUAGE_OTHER);
                }
                "remark" => command.remark = parser.string()?.filter(|remark| !remark.is_empty()),
                "extFields" => parser.object(|parser, name| match parser.scalar()? {
                    Some(value) => command.fields.push_encoded(name, value, unescape),
                    None => Ok(()),
                })?,
                _ => parser.skip()?,
            }
            Ok(())
        })?;
        Ok(command)
    }

    fn decode_binary(mut header: Cursor<'_>) -> Result<Self, DecodeError> {
        let mut command = Self::new(i16::from_be_bytes(header.array()?).into(), Encoding::Binary);
        command.language = u8::from_be_bytes(header.array()?);
        command.version = i16::from_be_bytes(header.array()?).into();
        command.opaque = header.i32()?;
        command.flag = header.i32()?;
        let remark = header.prefixed::<4>()?;
        command.remark = (!remark.is_empty()).then(|| lossy(remark).into_owned());
        let mut fields = Cursor(header.prefixed::<4>()?);
        command.fields = Fields::with_capacity(fields.0.len());
        while !fields.0.is_empty() {
            command.fields.push_encoded(
                fields.prefixed::<2>()?,
                fields.prefixed::<4>()?,
                |bytes, text| {
                    text.push_str(&lossy(bytes));
                    Ok(())
                },
            )?;
        }
        Ok(command)
    }

    fn encode_json(&self, out: &mut Vec<u8>) {
        for (key, number) in [
            (r#"{"code":"#, self.code),
            (r#","flag":"#, self.flag),
            (r#","opaque":"#, self.opaque),
            (r#","version":"#, self.version),
        ] {
            out.extend_from_slice(key.as_bytes());
            out.extend_from_slice(itoa::Buffer::new().format(number).as_bytes());
        }
        out.extend_from_slice(br#","language":"#);
        put_string(out, language_name(self.language));
        if let Some(remark) = &self.remark {
            out.extend_from_slice(br#","remark":"#);
            put_string(out, remark);
        }
        if !self.fields.is_empty() {
            out.extend_from_slice(br#","extFields":"#);
            for (index, (name, value)) in self.fields.iter().enumerate() {
                out.push(if index == 0 { b'{' } else { b',' });
                put_string(out, name);
                out.push(b':');
                put_string(out, value);
            }
            out.push(b'}');
        }
        out.push(b'}');
    }

    fn encode_binary(&self, out: &mut Vec<u8>) {
        out.put_i16(self.code as i16);
        out.push(self.language);
        out.put_i16(self.version as i16);
        out.put_i32(self.opaque);
        out.put_i32(self.flag);
        put_prefixed::<4>(out, |out| out.extend_from_slice(self.remark.as_deref().unwrap_or("").as_bytes()));
        put_prefixed::<4>(out, |out| {
            for (name, value) in self.fields.iter() {
                put_prefixed::<2>(out, |out| out.extend_from_slice(name.as_bytes()));
                put_prefixed::<4>(out, |out| out.extend_from_slice(value.as_bytes()));
            }
        });
    }
}

/// Returns the language with this name or number.
fn language(text: &str) -> Option<u8> {
    let index = LANGUAGES.iter().position(|name| *name == text).or_else(|| text.parse().ok())?;
    (index < LANGUAGES.len()).then_some(index as u8)
}

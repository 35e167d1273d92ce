//! A request, independent of its transport, and the decoding of its path and query.

use bytes::Bytes;
use percent_encoding::percent_decode_str;

use crate::response::{Failure, Result};

/// A request.
#[derive(Debug, Default)]
pub struct Request {
    /// The HTTP method.
    pub method: String,
    /// The percent-encoded path, with its query.
    pub target: String,
    /// The `Content-Type` header.
    pub content_type: Option<String>,
    /// The `X-Reason` header, which explains why a connection is closed.
    pub reason: Option<String>,
    /// The body.
    pub body: Bytes,
}

impl Request {
    /// Returns the decoded segments of the path. A final slash is ignored.
    pub(crate) fn segments(&self) -> Result<Vec<String>> {
        let path = self.target.split('?').next().unwrap_or_default();
        let path = path.strip_suffix('/').unwrap_or(path);
        let decode = |segment| match percent_decode_str(segment).decode_utf8() {
            Ok(decoded) => Ok(decoded.into_owned()),
            Err(_) => Err(Failure::bad_request("the path is not valid UTF-8")),
        };
        path.split('/').skip(1).map(decode).collect()
    }

    /// Returns the decoded value of a query parameter, unless it is missing or empty.
    pub(crate) fn parameter(&self, name: &str) -> Option<String> {
        let mut pairs = self.target.split_once('?')?.1.split('&').filter_map(|pair| pair.split_once('='));
        pairs.find(|(key, value)| *key == name && !value.is_empty()).map(|(_, value)| decode_form(value))
    }

    /// Returns whether a query parameter is `true`.
    pub(crate) fn flag(&self, name: &str) -> bool {
        self.parameter(name).is_some_and(|value| value.eq_ignore_ascii_case("true"))
    }

    pub(crate) fn text(&self) -> Result<&str> {
        std::str::from_utf8(&self.body).map_err(|_| Failure::bad_request("the body is not valid UTF-8"))
    }
}

/// Decodes text in which `+` stands for a space.
pub(crate) fn decode_form(text: &str) -> String {
    percent_decode_str(&text.replace('+', " ")).decode_utf8_lossy().into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn path_is_split_before_it_is_decoded() {
        let target = "/api/queues/%2F/a+b%2Fc/?name=%5Ex+y&page=&use_regex=true".to_owned();
        let request = Request { target, ..Request::default() };
        assert_eq!(request.segments().unwrap(), ["api", "queues", "/", "a+b/c"]);
        assert_eq!(request.parameter("name").unwrap(), "^x y");
        assert_eq!(request.parameter("page"), None);
        assert!(request.flag("use_regex"));
        assert!(Request { target: "/api/%ff".to_owned(), ..Request::default() }.segments().is_err());
    }
}

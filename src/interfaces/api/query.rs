//! Decodes query parameters and path segments. Values are bytes, because file names are.

use super::error::{ApiError, ApiResult};
use crate::http::{decode_escapes, decode_pairs};

/// The parameters of a request. Each is known to the route and appears once.
#[derive(Debug, Default)]
pub(super) struct QueryParameters(Vec<(&'static str, Vec<u8>)>);

impl QueryParameters {
    /// Parses a query, whose escapes must be well-formed.
    ///
    /// An unknown name is an error, so that a misspelled `consistency` cannot weaken a write.
    pub(super) fn parse(query: &str, known: &[&'static str]) -> ApiResult<Self> {
        decode(query)?;
        let mut parsed = Self::default();
        for (name, value) in decode_pairs(query.as_bytes()) {
            let Some(name) = known.iter().find(|known| known.as_bytes() == name) else {
                let name = String::from_utf8_lossy(&name);
                let hint = match known {
                    [] => "this request takes no parameters".to_owned(),
                    _ => format!("this request takes: {}", known.join(", ")),
                };
                let error = format!("unknown parameter {name:?}");
                return Err(ApiError::bad_request(error, hint));
            };
            if parsed.bytes(name).is_some() {
                let error = format!("the parameter {name} appears twice");
                return Err(ApiError::bad_request(error, "give each parameter once"));
            }
            parsed.0.push((name, value));
        }
        Ok(parsed)
    }

    /// Returns a parameter's bytes.
    pub(super) fn bytes(&self, name: &str) -> Option<&[u8]> {
        let found = self.0.iter().find(|(given, _)| *given == name);
        found.map(|(_, value)| value.as_slice())
    }

    /// Parses a parameter's text.
    ///
    /// # Errors
    /// Fails with 400 if the value is not UTF-8 or `parse` refuses it. The hint is `parse`'s error.
    pub(super) fn parsed<T, E: std::fmt::Display>(
        &self,
        name: &str,
        parse: impl FnOnce(&str) -> Result<T, E>,
    ) -> ApiResult<Option<T>> {
        let Some(value) = self.bytes(name) else {
            return Ok(None);
        };
        let error = || format!("{name} cannot be {:?}", String::from_utf8_lossy(value));
        let text = std::str::from_utf8(value);
        let text = text.map_err(|_| ApiError::bad_request(error(), "use UTF-8"))?;
        let parsed = parse(text).map_err(|hint| ApiError::bad_request(error(), hint))?;
        Ok(Some(parsed))
    }

    /// Returns a switch, which is on if it has no value.
    ///
    /// # Errors
    /// Fails with 400 if the value is neither true nor false.
    pub(super) fn flag(&self, name: &str) -> ApiResult<bool> {
        let parse = |text: &str| match text.to_ascii_lowercase().as_str() {
            "" | "true" | "1" | "yes" => Ok(true),
            "false" | "0" | "no" => Ok(false),
            _ => Err("use true or false"),
        };
        Ok(self.parsed(name, parse)?.unwrap_or(false))
    }
}

pub(super) fn decode(text: &str) -> ApiResult<Vec<u8>> {
    let error = "a % is not followed by two hexadecimal digits";
    decode_escapes(text).ok_or_else(|| ApiError::bad_request(error, "write a percent sign as %25"))
}

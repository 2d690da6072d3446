//! Decodes query parameters and path segments. Values are bytes, because file names are.

use percent_encoding::percent_decode_str;

use super::error::{ApiError, ApiResult};

/// The parameters of a request. Each is known to the route and appears once.
#[derive(Debug, Default)]
pub struct QueryParameters(Vec<(&'static str, Vec<u8>)>);

impl QueryParameters {
    /// Parses a query in the encoding of HTML forms, where `+` is a space.
    ///
    /// An unknown name is an error, so that a misspelled `consistency` cannot weaken a write.
    pub(super) fn parse(query: &str, known: &[&'static str]) -> ApiResult<Self> {
        let mut parsed = Self::default();
        for pair in query.split('&').filter(|pair| !pair.is_empty()) {
            let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
            let name = decode(name)?;
            let Some(name) = known.iter().find(|known| known.as_bytes() == name) else {
                let name = String::from_utf8_lossy(&name);
                let hint = match known {
                    [] => "this request takes no parameters".to_owned(),
                    _ => format!("this request takes: {}", known.join(", ")),
                };
                return Err(ApiError::bad_request(
                    format!("unknown parameter {name:?}"),
                    hint,
                ));
            };
            if parsed.bytes(name).is_some() {
                let error = format!("the parameter {name} appears twice");
                return Err(ApiError::bad_request(error, "give each parameter once"));
            }
            parsed.0.push((name, decode(&value.replace('+', " "))?));
        }
        Ok(parsed)
    }

    /// Returns a parameter's bytes.
    #[must_use]
    pub fn bytes(&self, name: &str) -> Option<&[u8]> {
        let found = self.0.iter().find(|(given, _)| *given == name);
        found.map(|(_, value)| value.as_slice())
    }

    /// Parses a parameter's text.
    ///
    /// # Errors
    /// Fails with 400 if the value is not UTF-8 or `parse` refuses it. The hint is `parse`'s error.
    pub fn parsed<T, E: std::fmt::Display>(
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
    pub fn flag(&self, name: &str) -> ApiResult<bool> {
        let parse = |text: &str| match text.to_ascii_lowercase().as_str() {
            "" | "true" | "1" | "yes" => Ok(true),
            "false" | "0" | "no" => Ok(false),
            _ => Err("use true or false"),
        };
        Ok(self.parsed(name, parse)?.unwrap_or(false))
    }
}

/// Decodes percent escapes. A malformed escape is an error, because guessing could name another
/// file.
pub(super) fn decode(text: &str) -> ApiResult<Vec<u8>> {
    let starts_with_hex = |rest: &str| matches!(rest.as_bytes(), [a, b, ..] if a.is_ascii_hexdigit() && b.is_ascii_hexdigit());
    if !text.split('%').skip(1).all(starts_with_hex) {
        let error = "a % is not followed by two hexadecimal digits";
        return Err(ApiError::bad_request(error, "write a percent sign as %25"));
    }
    Ok(percent_decode_str(text).collect())
}

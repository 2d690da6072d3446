//! Takes the file out of a `multipart/form-data` body (RFC 7578) while the body arrives. Pure.
//!
//! Invariants: the decoder holds back only what could be a boundary or a part's headers. A form
//! counts as complete only after its last boundary, so a truncated form stores nothing.

use bytes::{Buf, Bytes, BytesMut};

/// The longest headers of a part.
const PART_HEAD_BYTES_MAX: usize = 16 << 10;
/// The longest boundary (RFC 2046, section 5.1.1).
const BOUNDARY_BYTES_MAX: usize = 70;

/// What is wrong with a form.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum FormError {
    #[error("the Content-Type of the form has no valid boundary")]
    NoBoundary,
    #[error("the form is malformed, or ends before its last boundary")]
    Malformed,
    #[error("the form has no file")]
    NoFile,
    #[error("the form has more than one file")]
    SeveralFiles,
    #[error("the file in the form is encoded")]
    Encoded,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum FormPosition {
    /// In the preamble, or in a field that is not a file.
    Skipping,
    AfterBoundary,
    InFile,
    Closed,
}

#[derive(Debug)]
pub(crate) struct FormDecoder {
    /// A line break, two hyphens and the boundary.
    delimiter: Vec<u8>,
    pending: BytesMut,
    position: FormPosition,
    has_file: bool,
    file_name: Option<String>,
}

impl FormDecoder {
    /// Returns a decoder if the media type is that of a form.
    pub(crate) fn for_media_type(media_type: &str) -> Result<Option<Self>, FormError> {
        let name = media_type.split(';').next().unwrap_or_default().trim();
        if !name.eq_ignore_ascii_case("multipart/form-data") {
            return Ok(None);
        }
        let boundary = find_parameter(media_type, "boundary");
        let boundary = boundary.filter(|it| (1..=BOUNDARY_BYTES_MAX).contains(&it.len()));
        Ok(Some(Self {
            delimiter: format!("\r\n--{}", boundary.ok_or(FormError::NoBoundary)?).into(),
            // The first boundary may lack the line break.
            pending: BytesMut::from("\r\n"),
            position: FormPosition::Skipping,
            has_file: false,
            file_name: None,
        }))
    }

    /// Takes the next bytes of the body, and returns further bytes of the file, possibly none.
    pub(crate) fn decode(&mut self, input: &[u8]) -> Result<Bytes, FormError> {
        self.pending.extend_from_slice(input);
        let mut content = Bytes::new();
        loop {
            match self.position {
                FormPosition::Closed => {
                    self.pending.clear();
                    return Ok(content);
                }
                FormPosition::AfterBoundary => match self.take_part_head()? {
                    Some(next) => self.position = next,
                    None => return Ok(content),
                },
                FormPosition::Skipping | FormPosition::InFile => {
                    let end = find(&self.pending, &self.delimiter);
                    let certain = self.pending.len().saturating_sub(self.delimiter.len());
                    let passed = self.pending.split_to(end.unwrap_or(certain));
                    if self.position == FormPosition::InFile {
                        content = passed.freeze();
                    }
                    if end.is_none() {
                        return Ok(content);
                    }
                    self.pending.advance(self.delimiter.len());
                    self.position = FormPosition::AfterBoundary;
                }
            }
        }
    }

    /// Returns the name that a browser has given the file, once the file has begun.
    pub(crate) fn file_name(&self) -> Option<&str> {
        self.file_name.as_deref()
    }

    /// Checks the form at the end of the body.
    pub(crate) fn finish(&self) -> Result<(), FormError> {
        match (self.position, self.has_file) {
            (FormPosition::Closed, true) => Ok(()),
            (FormPosition::Closed, false) => Err(FormError::NoFile),
            _ => Err(FormError::Malformed),
        }
    }

    /// Returns what follows a boundary, or `None` if more input must come first.
    fn take_part_head(&mut self) -> Result<Option<FormPosition>, FormError> {
        if self.pending.starts_with(b"--") {
            return Ok(Some(FormPosition::Closed));
        }
        let Some(len) = find(&self.pending, b"\r\n\r\n") else {
            let is_short = self.pending.len() <= PART_HEAD_BYTES_MAX;
            return is_short.then_some(None).ok_or(FormError::Malformed);
        };
        let sent = String::from_utf8_lossy(&self.pending.split_to(len + 4)).into_owned();
        let head = sent.to_ascii_lowercase();
        if !head.trim_start_matches([' ', '\t']).starts_with("\r\n") {
            return Err(FormError::Malformed);
        }
        let field = |name: &str| head.lines().find_map(|line| line.strip_prefix(name));
        let disposition = field("content-disposition:").ok_or(FormError::Malformed)?;
        // A browser sends an empty name for an input in which no file was chosen.
        let has_parameter =
            |name| find_parameter(disposition, name).is_some_and(|it| !it.is_empty());
        if !has_parameter("filename") && !has_parameter("filename*") {
            return Ok(Some(FormPosition::Skipping));
        }
        let coding = field("content-transfer-encoding:").map_or("binary", str::trim);
        if !matches!(coding, "binary" | "8bit" | "7bit") {
            return Err(FormError::Encoded);
        }
        // Browsers always quote the name, and escape the quotes in it.
        let quoted = sent
            .split_once("; filename=\"")
            .and_then(|it| it.1.split_once('"'));
        self.file_name = quoted.map(|(name, _)| name.to_owned());
        match std::mem::replace(&mut self.has_file, true) {
            true => Err(FormError::SeveralFiles),
            false => Ok(Some(FormPosition::InFile)),
        }
    }
}

fn find_parameter<'a>(header: &'a str, name: &str) -> Option<&'a str> {
    let mut pairs = header.split(';').filter_map(|pair| pair.split_once('='));
    let (_, value) = pairs.find(|(key, _)| key.trim().eq_ignore_ascii_case(name))?;
    Some(value.trim().trim_matches('"'))
}

/// Finds a sequence that starts with a carriage return.
fn find(bytes: &[u8], wanted: &[u8]) -> Option<usize> {
    (0..bytes.len()).find(|&at| bytes[at] == b'\r' && bytes[at..].starts_with(wanted))
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: &str = "--B\r\nContent-Disposition: form-data; name=\"f\"; filename=\"a\"\r\n";
    const FIELD: &str = "--B\r\nContent-Disposition: form-data; name=\"filename\"\r\n\r\nx\r\n";

    fn decode(form: &str, step: usize) -> Result<Vec<u8>, FormError> {
        let decoder = FormDecoder::for_media_type("Multipart/Form-Data; boundary=\"B\"");
        let (mut decoder, mut content) = (decoder?.unwrap(), Vec::new());
        for piece in form.as_bytes().chunks(step) {
            content.extend(decoder.decode(piece)?);
        }
        decoder.finish().map(|()| content)
    }

    #[test]
    fn file_comes_out_however_the_body_is_split() {
        for content in ["", "--B\r\n\r\n--\r\n-B\r\n"] {
            let form = format!("start\r\n{FIELD}{FILE}\r\n{content}\r\n{FIELD}--B--\r\nend");
            for step in 1..=form.len() {
                assert_eq!(decode(&form, step).unwrap(), content.as_bytes(), "{step}");
            }
        }
    }

    #[test]
    fn form_must_be_complete_and_have_one_plain_file() {
        let encoded = "Content-Transfer-Encoding: base64\r\n";
        let unchosen = FILE.replace("\"a\"", "\"\"");
        for (form, error) in [
            (format!("{unchosen}\r\n\r\n--B--"), FormError::NoFile),
            (format!("{FILE}\r\nx\r\n--B"), FormError::Malformed),
            (format!("{FIELD}--B--"), FormError::NoFile),
            (
                format!("{FILE}\r\nx\r\n{FILE}\r\n"),
                FormError::SeveralFiles,
            ),
            (format!("{FILE}{encoded}\r\n"), FormError::Encoded),
        ] {
            assert_eq!(decode(&form, 7), Err(error), "{form}");
        }
        assert!(FormDecoder::for_media_type("multipart/form-data").is_err());
    }
}

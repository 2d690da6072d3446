//! Takes the file out of a `multipart/form-data` body (RFC 7578) while the body arrives. Pure.
//!
//! Invariants: the decoder holds back only what could be a boundary or a part's headers. A form
//! counts as complete only after its last boundary, so a truncated form stores nothing.
//!
//! `multer` parses the form. It buffers whatever its input has ready, so the decoder gives it one
//! buffer at a time and never waits for it.

use std::convert::Infallible;

use bytes::Bytes;
use futures::FutureExt;
use futures::channel::mpsc::{self, UnboundedSender};
use hyper::HeaderMap;
use multer::{Field, Multipart};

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

impl From<multer::Error> for FormError {
    fn from(_: multer::Error) -> Self {
        Self::Malformed
    }
}

#[derive(Debug)]
enum FormPosition {
    /// `head_bytes` counts the buffers that have gone entirely into the next part's headers.
    AfterBoundary {
        head_bytes: usize,
    },
    InPart {
        part: Box<Field<'static>>,
        is_file: bool,
    },
    Closed,
}

#[derive(Debug)]
pub(crate) struct FormDecoder {
    input: UnboundedSender<Result<Bytes, Infallible>>,
    parser: Multipart<'static>,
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
        let boundary = find_parameter(media_type, "boundary")
            .filter(|boundary| (1..=BOUNDARY_BYTES_MAX).contains(&boundary.len()))
            .ok_or(FormError::NoBoundary)?;

        let (input, buffers) = mpsc::unbounded();
        let mut decoder = Self {
            input,
            parser: Multipart::new(buffers, boundary),
            position: FormPosition::AfterBoundary { head_bytes: 0 },
            has_file: false,
            file_name: None,
        };

        // `multer` would keep the whole preamble in memory, so the preamble becomes a field to skip.
        // The last line break is for the first boundary, which may lack its own.
        let opening = format!("--{boundary}\r\nContent-Disposition: form-data\r\n\r\n\r\n");
        decoder.decode(opening.into())?;
        Ok(Some(decoder))
    }

    /// Takes the next bytes of the body, and returns further bytes of the file, possibly none.
    pub(crate) fn decode(&mut self, input: Bytes) -> Result<Bytes, FormError> {
        match &mut self.position {
            FormPosition::Closed => return Ok(Bytes::new()),
            FormPosition::AfterBoundary { head_bytes } => *head_bytes += input.len(),
            FormPosition::InPart { .. } => {}
        }
        self.input
            .unbounded_send(Ok(input))
            .map_err(|_| FormError::Malformed)?;

        let mut content = Bytes::new();
        loop {
            match &mut self.position {
                FormPosition::Closed => return Ok(content),
                FormPosition::AfterBoundary { head_bytes } => {
                    let next = self.parser.next_field().now_or_never().transpose()?;
                    self.position = match next {
                        Some(Some(part)) => FormPosition::InPart {
                            is_file: self.begin_part(part.headers())?,
                            part: Box::new(part),
                        },
                        Some(None) => FormPosition::Closed,
                        None if *head_bytes > PART_HEAD_BYTES_MAX => {
                            return Err(FormError::Malformed);
                        }
                        None => return Ok(content),
                    };
                }
                FormPosition::InPart { part, is_file } => {
                    let Some(next) = part.chunk().now_or_never() else {
                        return Ok(content);
                    };
                    match next? {
                        None => self.position = FormPosition::AfterBoundary { head_bytes: 0 },
                        Some(_) if !*is_file => {}
                        Some(bytes) if content.is_empty() => content = bytes,
                        Some(bytes) => content = [content, bytes].concat().into(),
                    }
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
        match (&self.position, self.has_file) {
            (FormPosition::Closed, true) => Ok(()),
            (FormPosition::Closed, false) => Err(FormError::NoFile),
            _ => Err(FormError::Malformed),
        }
    }

    /// Checks the headers of a part, and returns whether the part is the file.
    fn begin_part(&mut self, headers: &HeaderMap) -> Result<bool, FormError> {
        // `Field::file_name` knows no `filename*`, refuses names that are not UTF-8, and takes a
        // final backslash for an escape.
        let disposition = headers
            .get("content-disposition")
            .ok_or(FormError::Malformed)?;
        let disposition = String::from_utf8_lossy(disposition.as_bytes());

        // A browser sends an empty name for an input in which no file was chosen.
        let has_parameter =
            |name| find_parameter(&disposition, name).is_some_and(|value| !value.is_empty());
        if !has_parameter("filename") && !has_parameter("filename*") {
            return Ok(false);
        }

        if let Some(coding) = headers.get("content-transfer-encoding") {
            let coding = coding.as_bytes().to_ascii_lowercase();
            if !matches!(coding.trim_ascii(), b"binary" | b"8bit" | b"7bit") {
                return Err(FormError::Encoded);
            }
        }
        if self.has_file {
            return Err(FormError::SeveralFiles);
        }

        // Browsers always quote the name, and escape the quotes in it.
        let quoted = disposition
            .split_once("; filename=\"")
            .and_then(|(_, rest)| rest.split_once('"'));
        self.file_name = quoted.map(|(name, _)| name.to_owned());
        self.has_file = true;
        Ok(true)
    }
}

fn find_parameter<'a>(header: &'a str, name: &str) -> Option<&'a str> {
    let mut pairs = header.split(';').filter_map(|pair| pair.split_once('='));
    let (_, value) = pairs.find(|(key, _)| key.trim().eq_ignore_ascii_case(name))?;
    Some(value.trim().trim_matches('"'))
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: &str = "--B\r\nContent-Disposition: form-data; name=\"f\"; filename=\"a\"\r\n";
    const FIELD: &str = "--B\r\nContent-Disposition: form-data; name=\"filename\"\r\n\r\nx\r\n";

    fn decode(form: &str, step: usize) -> Result<Vec<u8>, FormError> {
        let decoder = FormDecoder::for_media_type("Multipart/Form-Data; boundary=\"B\"");
        let mut decoder = decoder?.unwrap();
        let mut content = Vec::new();
        for piece in form.as_bytes().chunks(step) {
            content.extend(decoder.decode(Bytes::copy_from_slice(piece))?);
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

    fn begin(start: &[u8]) -> FormDecoder {
        let decoder = FormDecoder::for_media_type("multipart/form-data; boundary=B");
        let mut decoder = decoder.unwrap().unwrap();
        decoder.decode(Bytes::copy_from_slice(start)).unwrap();
        decoder
    }

    #[test]
    fn long_preamble_is_skipped_and_long_headers_are_refused() {
        let filler = "x--B".repeat(PART_HEAD_BYTES_MAX);
        let form = format!("{filler}\r\n{FILE}\r\nx\r\n--B--");
        assert_eq!(decode(&form, 1000).unwrap(), b"x");
        assert_eq!(
            begin(FILE.as_bytes()).decode(filler.into()),
            Err(FormError::Malformed)
        );
    }

    #[test]
    fn odd_file_name_is_accepted() {
        let decoder =
            begin(b"--B\r\nContent-Disposition: form-data; filename=\"A;\xff\\\"\r\n\r\n");
        assert_eq!(decoder.file_name(), Some("A;\u{fffd}\\"));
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

//! Reads a zlib stream with a decoder that the thread uses again.
//!
//! zlib's state is aligned, and glibc before 2.38 does not reuse a freed block for an aligned one of the same size. A new
//! state for each of many objects therefore grows the heap by gigabytes. Threads: any.

use std::cell::Cell;
use std::io::{self, BufRead, Read};

use flate2::{Decompress, FlushDecompress, Status};

thread_local! {
    static SPARE_STATE: Cell<Option<Decompress>> = const { Cell::new(None) };
}

/// Reads the content of the zlib stream with which the input begins, and consumes no input beyond that stream.
pub(super) struct InflatingReader<R> {
    input: R,
    /// `None` once the stream has ended.
    state: Option<Decompress>,
}

impl<R: BufRead> InflatingReader<R> {
    pub(super) fn new(input: R) -> Self {
        let mut state = SPARE_STATE.take().unwrap_or_else(|| Decompress::new(true));
        state.reset(true);
        Self {
            input,
            state: Some(state),
        }
    }
}

impl<R: BufRead> Read for InflatingReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while let Some(state) = self.state.as_mut().filter(|_| !buffer.is_empty()) {
            let used_before = state.total_in();
            let made_before = state.total_out();
            let status = state.decompress(self.input.fill_buf()?, buffer, FlushDecompress::None)?;
            let used = usize::try_from(state.total_in() - used_before).map_err(io::Error::other)?;
            let made =
                usize::try_from(state.total_out() - made_before).map_err(io::Error::other)?;
            self.input.consume(used);

            if status == Status::StreamEnd {
                SPARE_STATE.set(self.state.take());
            } else if used == 0 && made == 0 {
                let why = "the zlib stream is incomplete";
                return Err(io::Error::new(io::ErrorKind::UnexpectedEof, why));
            }
            if made > 0 {
                return Ok(made);
            }
        }
        Ok(0)
    }
}

impl<R> Drop for InflatingReader<R> {
    fn drop(&mut self) {
        if self.state.is_some() {
            SPARE_STATE.set(self.state.take());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::git::object_files::deflate;

    #[test]
    fn a_stream_is_read_whole_or_fails_and_leaves_the_rest_of_the_input() {
        for len in [0, 1, 300_000] {
            let data = Vec::from_iter((0..=250).cycle().take(len));
            let stream = deflate(&data).unwrap();
            let read = |input: &mut dyn BufRead| {
                let mut found = Vec::new();
                let outcome = InflatingReader::new(input).read_to_end(&mut found);
                outcome.ok().map(|_| found)
            };
            assert_eq!(read(&mut &stream[..stream.len() - 1]), None);

            let input = [&stream[..], b"the rest"].concat();
            let mut rest = io::BufReader::with_capacity(7, &input[..]);
            assert!(read(&mut rest) == Some(data));
            assert_eq!(io::read_to_string(rest).unwrap(), "the rest");
        }
    }
}

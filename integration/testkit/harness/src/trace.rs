//! Parses the output of `strace -f -y -xx` into calls, in order of completion.

use std::collections::HashMap;
use std::path::{Path, PathBuf};

/// The system calls that modify or sync files. `pwritev` is left out for the test's own use.
pub const CALLS: &str = "open,openat,creat,write,pwrite64,writev,lseek,\
rename,renameat,renameat2,link,linkat,symlink,symlinkat,unlink,unlinkat,rmdir,mkdir,mkdirat,\
truncate,ftruncate,fallocate,copy_file_range,sendfile,splice,fsync,fdatasync,syncfs,sync_file_range";

/// A call argument: the text, the path of a descriptor, and decoded string bytes.
#[derive(Debug, Default, Clone)]
pub struct SyscallArg {
    pub text: String,
    pub path: Option<PathBuf>,
    pub bytes: Vec<u8>,
}

#[derive(Debug, Clone)]
pub struct TracedCall {
    pub name: String,
    pub args: Vec<SyscallArg>,
    pub ret: i64,
    /// The path of the returned descriptor.
    pub ret_path: Option<PathBuf>,
    /// End time in seconds since 1970, if the trace has times (`-ttt`) and durations (`-T`).
    pub time: f64,
}

/// The start or end of a call. The two steps are adjacent for an uninterrupted call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TraceStep {
    Began(usize),
    Ended(usize),
}

#[derive(Debug, Default)]
pub struct SyscallTrace {
    pub calls: Vec<TracedCall>,
    pub steps: Vec<TraceStep>,
    /// Number of calls interrupted by process exit, with unknown effect.
    pub interrupted: usize,
}

fn hex(digits: &[u8]) -> Vec<u8> {
    let digit = |d: &u8| {
        (*d as char)
            .to_digit(16)
            .and_then(|n| u8::try_from(n).ok())
            .expect("a hex digit")
    };
    let mut out = Vec::with_capacity(digits.len() / 4);
    for part in digits.split(|b| *b == b'\\').skip(1) {
        let [b'x', high, low] = part else {
            panic!("not \\xNN: {}", String::from_utf8_lossy(part));
        };
        out.push(digit(high) << 4 | digit(low));
    }
    out
}

fn path_of(bytes: Vec<u8>) -> PathBuf {
    use std::os::unix::ffi::OsStringExt;
    PathBuf::from(std::ffi::OsString::from_vec(bytes))
}

/// Parses arguments up to the closing parenthesis. Also returns the remaining text.
fn arguments(text: &[u8]) -> (Vec<SyscallArg>, &[u8]) {
    let mut args = vec![SyscallArg::default()];
    let mut depth = 0;
    let mut at = 0;
    let until = |at: usize, end: u8| {
        let rest = &text[at + 1..];
        let n = rest.iter().position(|b| *b == end).expect("an end");
        (&rest[..n], at + n + 2)
    };
    while at < text.len() {
        let last = args.last_mut().expect("one");
        match text[at] {
            b'"' => {
                let (digits, next) = until(at, b'"');
                assert!(!text[next..].starts_with(b"..."), "a string was cut");
                last.bytes.extend(hex(digits));
                at = next;
                continue;
            }
            b'<' => {
                let (digits, next) = until(at, b'>');
                if digits.starts_with(b"\\x") {
                    last.path = Some(path_of(hex(digits)));
                }
                at = next;
                continue;
            }
            b'(' | b'[' | b'{' => depth += 1,
            b')' if depth == 0 => {
                for a in args.iter_mut().filter(|a| a.text.contains("deleted")) {
                    a.path = None;
                }
                return (args, &text[at + 1..]);
            }
            b')' | b']' | b'}' => depth -= 1,
            b',' if depth == 0 => {
                args.push(SyscallArg::default());
                at += 1;
                continue;
            }
            b' ' => {}
            c => last.text.push(c as char),
        }
        at += 1;
    }
    panic!(
        "no end: {}",
        String::from_utf8_lossy(&text[..text.len().min(300)])
    );
}

fn call(text: &[u8]) -> Option<TracedCall> {
    let open = text.iter().position(|b| *b == b'(')?;
    let name = String::from_utf8_lossy(&text[..open]).into_owned();
    let (args, rest) = arguments(&text[open + 1..]);
    let rest = String::from_utf8_lossy(rest).into_owned();
    let result = rest.trim().strip_prefix('=')?.trim();
    let end = result.find(['<', ' ']).unwrap_or(result.len());
    let ret = result[..end].parse().unwrap_or(-1);
    let ret_path = result[end..].strip_prefix('<').map(|p| {
        let p = p.split('>').next().unwrap_or_default();
        path_of(hex(p.as_bytes()))
    });
    Some(TracedCall {
        name,
        args,
        ret,
        ret_path,
        time: 0.0,
    })
}

/// Parses a trailing duration such as `<0.150021>`, or returns 0.
fn duration(line: &[u8]) -> f64 {
    let text = line.strip_suffix(b">").and_then(|l| {
        let from = l.iter().rposition(|b| *b == b'<')?;
        std::str::from_utf8(&l[from + 1..]).ok()
    });
    text.and_then(|t| t.parse().ok()).unwrap_or(0.0)
}

/// Reads a whole trace.
pub fn read(file: &Path) -> SyscallTrace {
    let text = std::fs::read(file).expect("a trace");
    let mut out = SyscallTrace::default();
    // Unfinished calls by thread: the text so far, and the slot reserved for the start step.
    let mut open: HashMap<Vec<u8>, (Vec<u8>, usize)> = HashMap::new();
    let mut began = Vec::new();
    let mut ended: HashMap<usize, usize> = HashMap::new();
    for line in text.split(|b| *b == b'\n') {
        let Some(gap) = line.iter().position(|b| *b == b' ') else {
            continue;
        };
        let pid = line[..gap].to_vec();
        let mut body = line[gap..].trim_ascii();
        let mut time = 0.0;
        if body.first().is_some_and(u8::is_ascii_digit)
            && let Some(n) = body.iter().position(|b| *b == b' ')
        {
            time = String::from_utf8_lossy(&body[..n]).parse().unwrap_or(0.0);
            body = body[n..].trim_ascii();
        }
        if body.starts_with(b"---") || body.starts_with(b"+++") {
            let died = body.starts_with(b"+++") && open.remove(&pid).is_some();
            out.interrupted += usize::from(died);
            continue;
        }
        if let Some(start) = body.strip_suffix(b"<unfinished ...>") {
            let n = began.len();
            began.push(out.steps.len());
            out.steps.push(TraceStep::Began(usize::MAX));
            open.insert(pid, (start.trim_ascii().to_vec(), n));
            continue;
        }
        let resumed = body.strip_prefix(b"<... ").and_then(|b| {
            let n = b.windows(8).position(|w| w == b"resumed>")?;
            Some(&b[n + 8..])
        });
        let (whole, n) = match resumed {
            Some(rest) => {
                let Some((mut start, n)) = open.remove(&pid) else {
                    continue;
                };
                start.extend_from_slice(rest);
                (start, Some(n))
            }
            None => (body.to_vec(), None),
        };
        let Some(mut c) = call(&whole) else { continue };
        // The timestamp of an uninterrupted call is the start time.
        c.time = time + if n.is_none() { duration(&whole) } else { 0.0 };
        let index = out.calls.len();
        out.calls.push(c);
        match n {
            Some(n) => {
                ended.insert(began[n], index);
            }
            None => out.steps.push(TraceStep::Began(index)),
        }
        out.steps.push(TraceStep::Ended(index));
    }
    for (place, index) in ended {
        out.steps[place] = TraceStep::Began(index);
    }
    out.steps.retain(|s| *s != TraceStep::Began(usize::MAX));
    out
}

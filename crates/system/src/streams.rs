//! stdout and stderr of this process.
//!
//! Text from outside may contain escape sequences for the terminal. All text therefore passes through [`printable`]
//! here, and only this file writes escape sequences.
//!
//! The reader of these streams may be gone (`pgcm history | head`, a closed terminal), or the disk may be full.
//! `print!` and `eprintln!` would panic then, which must not end our work. A reader can also hang, for example the
//! journal, or a terminal after Ctrl-S. Our work must not wait for it, because clients may be paused.

use std::{
    fmt::Display,
    io::{self, Write},
    sync::{
        Arc, OnceLock,
        atomic::{AtomicUsize, Ordering},
        mpsc::{Receiver, SyncSender, TrySendError, sync_channel},
    },
    thread,
    time::{Duration, Instant},
};

use crate::printable::{one_line, printable};

/// How many texts can wait for the reader of stderr. More are dropped.
const BACKLOG: usize = 4096;
/// How long the process waits for the reader of stderr before it ends.
const LAST_WORDS: Duration = Duration::from_millis(500);
/// How often we check whether there is room again.
const ROOM: Duration = Duration::from_millis(10);

/// Moves the cursor to the top left and clears the screen.
const FROM_THE_TOP: &str = "\x1b[H\x1b[2J";

/// Writes all of `text` to stdout. Earlier text for stderr is written first, because both may be the same terminal.
pub fn out(text: impl Display) -> io::Result<()> {
    styled(&printable(&text.to_string()))
}

/// Like [`out`], but keeps escape sequences. The caller has made everything else in `text` printable.
pub fn styled(text: &str) -> io::Result<()> {
    stderr().last_words();
    let mut stdout = io::stdout().lock();
    stdout.write_all(text.as_bytes()).and_then(|()| stdout.flush())
}

/// Like [`out`], but clears the terminal first.
pub fn picture(text: impl Display) -> io::Result<()> {
    styled(&format!("{FROM_THE_TOP}{}", printable(&text.to_string())))
}

/// Writes `line` to stderr. Errors are ignored, because there is nowhere to report them.
pub fn aside(line: impl Display) {
    stderr().queue(format!("{}\n", printable(&line.to_string())).into_bytes());
}

/// The stderr of this process. A separate thread writes to it.
pub fn stderr() -> Patient {
    static STDERR: OnceLock<Patient> = OnceLock::new();
    STDERR.get_or_init(|| Patient::before(io::stderr())).again()
}

enum Piece {
    Text(Vec<u8>),
    /// The writer answers this when it has written everything before it.
    Mark(SyncSender<()>),
}

/// A writer that never blocks and never fails. It passes on whole lines. If too many lines wait, it drops and counts
/// new ones.
pub struct Patient {
    pieces: SyncSender<Piece>,
    dropped: Arc<AtomicUsize>,
    line: Vec<u8>,
}

impl Patient {
    /// Starts the thread that writes to `to`.
    fn before(to: impl Write + Send + 'static) -> Self {
        let (pieces, waiting) = sync_channel(BACKLOG);
        let dropped = Arc::<AtomicUsize>::default();
        let count = Arc::clone(&dropped);
        thread::spawn(move || write_all(to, &waiting, &count));
        Self { pieces, dropped, line: Vec::new() }
    }

    fn again(&self) -> Self {
        Self { pieces: self.pieces.clone(), dropped: Arc::clone(&self.dropped), line: Vec::new() }
    }

    fn queue(&self, text: Vec<u8>) {
        if self.pieces.try_send(Piece::Text(text)).is_err() {
            self.dropped.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Replaces the last line of the terminal by `line`. `lasting` is printed above it, and is empty or consists of
    /// whole lines.
    pub fn redraw(&self, lasting: &str, line: &str) {
        // Go to the start of the line and erase it. Switch off wrapping, because a wrapped line could not be erased.
        let (lasting, line) = (printable(lasting), one_line(line));
        self.queue(format!("\r\x1b[2K{lasting}\x1b[?7l{line}\x1b[?7h").into_bytes());
    }

    /// Waits briefly until everything has been written. Call this before the process ends.
    pub fn last_words(&self) {
        let until = Instant::now() + LAST_WORDS;
        let (done, written) = sync_channel(1);
        let mut mark = Piece::Mark(done);
        while let Err(TrySendError::Full(back)) = self.pieces.try_send(mark) {
            if Instant::now() >= until {
                return;
            }
            mark = back;
            thread::sleep(ROOM);
        }
        let _ = written.recv_timeout(until.saturating_duration_since(Instant::now()));
    }
}

impl Write for Patient {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.line.extend_from_slice(bytes);
        if self.line.ends_with(b"\n") {
            let line = std::mem::take(&mut self.line);
            self.queue(printable(&String::from_utf8_lossy(&line)).as_bytes().to_vec());
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn write_all(mut to: impl Write, waiting: &Receiver<Piece>, dropped: &AtomicUsize) {
    for piece in waiting {
        match piece {
            Piece::Text(text) => {
                let _ = to.write_all(&text);
            }
            Piece::Mark(done) => {
                let _ = done.try_send(());
            }
        }
        let missed = dropped.swap(0, Ordering::Relaxed);
        if missed > 0 {
            let _ = writeln!(
                to,
                "pgcm: {missed} lines were dropped here because nobody read them in time"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use pgcm_testing::{blocking::eventually, goal};

    use super::*;

    /// A reader that hangs.
    struct Still;

    impl Write for Still {
        fn write(&mut self, _: &[u8]) -> io::Result<usize> {
            loop {
                thread::park();
            }
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn a_reader_that_stands_still_keeps_nobody() {
        let began = Instant::now();
        let writer = thread::spawn(|| {
            let mut patient = Patient::before(Still);
            for number in 0..2 * BACKLOG {
                writeln!(patient, "line {number}").expect("it never fails");
            }
            patient.last_words();
        });
        eventually("the writer ends", || writer.is_finished());
        writer.join().expect("no panic");
        goal(
            "a program ends although nobody reads its log",
            began.elapsed(),
            Duration::from_secs(5),
        );
    }

    #[test]
    fn what_was_dropped_is_told() {
        let (mut reader, writer) = io::pipe().expect("a pipe");
        let mut patient = Patient::before(writer);
        // More than the pipe and the queue can hold.
        let long = "x".repeat(1000);
        for _ in 0..2 * BACKLOG {
            writeln!(patient, "{long}").expect("it never fails");
        }
        drop(patient);
        let mut text = String::new();
        io::Read::read_to_string(&mut reader, &mut text).expect("readable");
        let (told, written): (Vec<&str>, Vec<&str>) =
            text.lines().partition(|line| line.starts_with("pgcm: "));
        let count =
            |line: &&str| line.split(' ').nth(1).and_then(|count| count.parse::<usize>().ok());
        let dropped: usize = told.iter().filter_map(count).sum();
        assert!(dropped > 0);
        assert_eq!(written.len() + dropped, 2 * BACKLOG);
    }

    #[test]
    fn lines_are_passed_on_whole_and_in_order() {
        let (mut reader, writer) = io::pipe().expect("a pipe");
        let mut patient = Patient::before(writer);
        patient.write_all(b"{\"half\": ").expect("it never fails");
        patient.again().write_all(b"between\n").expect("it never fails");
        patient.write_all(b"1}\n").expect("it never fails");
        patient.last_words();
        drop(patient);
        let mut text = String::new();
        io::Read::read_to_string(&mut reader, &mut text).expect("readable");
        assert_eq!(text, "between\n{\"half\": 1}\n");
    }

    #[test]
    fn only_the_orders_of_this_file_reach_a_terminal() {
        let (mut reader, writer) = io::pipe().expect("a pipe");
        let mut patient = Patient::before(writer);
        let evil = "\x1b[2Jx\r\u{202e}";
        patient.write_all(format!("{evil}\n").as_bytes()).expect("it never fails");
        patient.redraw(&format!("{evil}\n"), &format!("{evil}\n"));
        patient.last_words();
        drop(patient);
        let mut text = String::new();
        io::Read::read_to_string(&mut reader, &mut text).expect("readable");
        let shown = "\\u001b[2Jx\\r\\u202e";
        let redrawn = format!("\r\x1b[2K{shown}\n\x1b[?7l{shown}\\n\x1b[?7h");
        assert_eq!(text, format!("{shown}\n{redrawn}"));
    }
}

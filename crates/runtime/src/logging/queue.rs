//! The bounded buffer between the threads that log and the one that writes.

use parking_lot::{Condvar, Mutex};
use std::{io::Write, time::Duration};

/// The buffer's size, which holds about 20,000 lines. A blocked write can hold the same amount in addition.
const MAX_BYTES: usize = 4 << 20;

#[derive(Default)]
pub(super) struct Queue {
    state: Mutex<State>,
    filled: Condvar,
    drained: Condvar,
}

#[derive(Default)]
struct State {
    bytes: Vec<u8>,
    lines: u64,
    is_writing: bool,
    dropped: u64,
}

impl Queue {
    /// Drops the line if the buffer is full.
    pub fn push(&self, line: &[u8]) {
        let mut state = self.state.lock();
        if state.bytes.len() + line.len() > MAX_BYTES {
            state.dropped += 1;
            return;
        }
        state.bytes.extend_from_slice(line);
        state.lines += 1;
        drop(state);
        self.filled.notify_one();
    }

    pub fn dropped(&self) -> u64 {
        self.state.lock().dropped
    }

    /// Waits for lines and writes them. Returns false if they were lost.
    pub(crate) fn write_next(&self, output: &mut impl Write) -> bool {
        let mut state = self.state.lock();
        self.filled.wait_while(&mut state, |state| state.bytes.is_empty());
        let (bytes, lines) = (std::mem::take(&mut state.bytes), std::mem::take(&mut state.lines));
        state.is_writing = true;
        drop(state);
        let is_written = output.write_all(&bytes).is_ok();
        let mut state = self.state.lock();
        state.is_writing = false;
        state.dropped += if is_written { 0 } else { lines };
        self.drained.notify_all();
        is_written
    }

    pub fn flush(&self, timeout: Duration) {
        let is_busy = |state: &mut State| state.is_writing || !state.bytes.is_empty();
        self.drained
            .wait_while_for(&mut self.state.lock(), is_busy, timeout);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_line_is_written_whole_or_counted_as_dropped() {
        let (queue, line) = (Queue::default(), vec![b'x'; MAX_BYTES / 3]);
        (0..5).for_each(|_| queue.push(&line));
        queue.flush(Duration::from_millis(1));
        let mut output = Vec::new();
        assert!(queue.write_next(&mut output));
        assert_eq!((output.len(), queue.dropped()), (3 * line.len(), 2));
        queue.push(&line);
        assert!(!queue.write_next(&mut &mut [0; 0][..]));
        assert_eq!(queue.dropped(), 3);
    }
}

//! A pipe for a process's log whose reader can be stalled, like a stuck systemd journal.

use anyhow::Result;
use std::{
    fs::File,
    io::{self, PipeWriter, Read, Write},
    os::{fd::AsRawFd, unix::fs::OpenOptionsExt},
    sync::Arc,
    thread,
    time::Duration,
};

const POLL: Duration = Duration::from_millis(5);

pub(super) struct LogPipe {
    pub writer: PipeWriter,
    /// The reader stalls while a clone of this `Arc` exists.
    gate: Arc<()>,
}

impl LogPipe {
    pub fn to(mut file: File) -> Result<Self> {
        let ((mut reader, writer), gate) = (io::pipe()?, Arc::new(()));
        let owners = Arc::downgrade(&gate);
        thread::spawn(move || {
            let mut buffer = vec![0; 64 << 10];
            while let Ok(bytes @ 1..) = reader.read(&mut buffer) {
                while owners.strong_count() > 1 {
                    thread::sleep(POLL);
                }
                // Leave out the zeros that `block` wrote to fill the pipe.
                let _ = buffer[..bytes]
                    .split(|byte| *byte == 0)
                    .try_for_each(|text| file.write_all(text));
            }
        });
        Ok(Self { writer, gate })
    }

    /// Keeps the pipe full until the result is dropped.
    pub fn block(&self) -> Result<Arc<()>> {
        let (gate, path) = (
            self.gate.clone(),
            format!("/proc/self/fd/{}", self.writer.as_raw_fd()),
        );
        let mut pipe = File::options()
            .write(true)
            .custom_flags(libc::O_NONBLOCK)
            .open(path)?;
        // Fill the pipe twice, because the reader consumes one more buffer before it stalls.
        for pause in [POLL, Duration::ZERO] {
            while pipe.write(&[0; 4096]).is_ok() || pipe.write(&[0]).is_ok() {}
            thread::sleep(pause);
        }
        Ok(gate)
    }
}

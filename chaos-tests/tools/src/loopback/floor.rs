//! The floor: a minimal sender and receiver, which give the lower bound on a transfer's cost. Each is a separate
//! process that runs this program with [`FLAG`].

use super::{Cpu, RECEIVER, SEED, Sample, Sender, Setup, files::SenderFile};
use crate::{
    process::peak_memory_bytes,
    testbed::{
        Testbed, client_host,
        tool::{Start, Tool},
    },
};
use anyhow::{Context, Result, ensure};
use aws_lc_rs::aead::{AES_128_GCM, Aad, LessSafeKey, Nonce, UnboundKey};
use mooncake_proto::{digest::Algorithm, manifest::block_size_for};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use std::{
    fs::File,
    io::{Read, Write},
    net::{SocketAddrV4, TcpListener, TcpStream},
    os::unix::fs::{FileExt, OpenOptionsExt},
    path::{Path, PathBuf},
    process::Stdio,
    time::Instant,
};
use tokio::io::AsyncReadExt;

/// The first argument of the floor's sender or receiver. The second is its parameters as JSON.
pub const FLAG: &str = "--as-floor";
const PORT: u16 = 7002;
const HUGE_PAGE_BYTES: usize = 2 << 20;
/// The minimum size of a direct write. Fewer and larger writes cost less CPU.
const DIRECT_WRITE_BYTES: u64 = 4 << 20;
/// A direct write blocks its thread, so more threads are needed to keep both the cores and the disk busy.
pub(super) const DIRECT_STREAMS_FACTOR: usize = 4;

/// The parameters of the floor's sender or receiver.
#[derive(Debug, Serialize, Deserialize)]
struct Order {
    receives: bool,
    address: SocketAddrV4,
    file: PathBuf,
    size_bytes: u64,
    block_bytes: u64,
    streams: u64,
    /// Whether the receiver writes with `O_DIRECT`.
    direct: bool,
    /// Whether both ends run the cipher over each block.
    cipher: bool,
}

impl Order {
    /// The unit that a stream carries and the receiver writes: one or more blocks.
    fn write_bytes(&self) -> u64 {
        match self.direct {
            true => self.block_bytes.max(DIRECT_WRITE_BYTES),
            false => self.block_bytes,
        }
    }
}

/// Runs the floor's sender or receiver, and prints its measurements as JSON.
pub fn main(order: Option<String>) -> Result<()> {
    let order = order.with_context(|| format!("{FLAG} needs an order"))?;
    let order: Order = serde_json::from_str(&order).context("the order")?;
    let took = match order.receives {
        true => serde_json::to_string(&receive(&order)?)?,
        false => serde_json::to_string(&send(&order)?)?,
    };
    println!("{took}");
    Ok(())
}

/// Moves the model's bytes, as one file, from the seed's host to the receiver's.
pub(super) async fn transfer(
    bed: &Testbed,
    setup: &Setup,
    model: &Path,
    direct: bool,
    cipher: bool,
) -> Result<Sample> {
    let to = bed.network.host(&client_host(RECEIVER))?;
    let written = bed.cluster.roots[RECEIVER].join("floor.bin");
    let order = |receives, file: &Path| Order {
        receives,
        address: SocketAddrV4::new(to.address, PORT),
        file: file.to_owned(),
        size_bytes: setup.size_bytes,
        block_bytes: block_size_for(setup.size_bytes).into(),
        streams: (setup.streams * if direct { DIRECT_STREAMS_FACTOR } else { 1 }) as u64,
        direct,
        cipher,
    };
    let program = std::env::current_exe()?.display().to_string();
    let start = |client, name: &str, order: Order| {
        anyhow::Ok(Start {
            namespace: &bed.network.host(&client_host(client))?.namespace,
            dir: bed.dir(),
            name: name.to_owned(),
            program: &program,
            args: vec![FLAG.to_owned(), serde_json::to_string(&order)?],
            stdin: Stdio::null(),
            piped: true,
        })
    };
    // Put the file in the seed's store, from which Mooncake's seed also sends, because the cost of `sendfile` depends
    // on the file system.
    let stored = SenderFile::create(model, bed.cluster.roots[SEED].join("floor.bin"))?;
    let mut receiver = Tool::start(start(RECEIVER, "floor-receiver", order(true, &written))?)?;
    receiver.listens(PORT).await?;
    let mut sender = Tool::start(start(SEED, "floor-sender", order(false, stored.path()))?)?;
    let mut sample: Sample = said(&mut receiver).await?;
    sample.sender = Some(said(&mut sender).await?);
    std::fs::remove_file(&written)?;
    Ok(sample)
}

/// Waits for the sender or receiver to exit, and parses the JSON that it printed.
async fn said<T: DeserializeOwned>(end: &mut Tool) -> Result<T> {
    let mut said = String::new();
    end.stdout()?.read_to_string(&mut said).await?;
    end.finished().await?;
    serde_json::from_str(&said).with_context(|| format!("{} said '{said}'", end.name()))
}

/// The offset and length of each block that a stream carries. Stream `i` of `n` carries blocks `i`, `i + n`, and so on.
fn blocks(order: &Order, stream: u64) -> impl Iterator<Item = (u64, usize)> + use<> {
    let (size, block, streams) = (order.size_bytes, order.write_bytes(), order.streams);
    (stream..size.div_ceil(block))
        .step_by(streams as usize)
        .map(move |i| (i * block, block.min(size - i * block) as usize))
}

fn receive(order: &Order) -> Result<Sample> {
    let listener = TcpListener::bind(order.address)?;
    let connections = (0..order.streams).map(|_| Ok(listener.accept()?.0));
    let connections: Vec<TcpStream> = connections.collect::<Result<_>>()?;
    let (began, before) = (Instant::now(), Cpu::of(std::process::id())?);
    // Creating the file is part of the measured time, as it is for Mooncake.
    let file = File::create(&order.file)?;
    file.set_len(order.size_bytes)?;
    // Preallocate the file, as Mooncake does. Errors are ignored, because not every file system supports this.
    if rustix::fs::fstatfs(&file)?.f_type != libc::TMPFS_MAGIC {
        let _ = rustix::fs::fallocate(&file, rustix::fs::FallocateFlags::empty(), 0, order.size_bytes);
    }
    let open_direct = || {
        File::options()
            .write(true)
            .custom_flags(libc::O_DIRECT)
            .open(&order.file)
    };
    let direct = order.direct.then(open_direct).transpose();
    let direct = direct.context("cannot open a file with O_DIRECT; use --direct-io off")?;
    std::thread::scope(|scope| {
        let threads: Vec<_> = connections
            .into_iter()
            .map(|connection| scope.spawn(|| take(order, connection, &file, direct.as_ref())))
            .collect();
        for thread in threads {
            thread.join().expect("the floor does not panic")?;
        }
        anyhow::Ok(())
    })?;
    file.sync_all()?;
    Ok(Sample {
        took_s: began.elapsed().as_secs_f64(),
        cpu: Cpu::of(std::process::id())? - before,
        peak_rss_bytes: peak_memory_bytes(std::process::id())?,
        sender: None,
    })
}

/// Reads each block, hashes it while it is in the CPU cache, and writes it. A final partial write goes to `file`, never
/// to `direct`.
fn take(order: &Order, mut connection: TcpStream, file: &File, direct: Option<&File>) -> Result<()> {
    let mut number = [0; 8];
    connection.write_all(b"!")?;
    connection.read_exact(&mut number)?;
    let write_bytes = order.write_bytes() as usize;
    let mut memory = vec![0; write_bytes + HUGE_PAGE_BYTES];
    let start = memory.as_ptr().align_offset(HUGE_PAGE_BYTES);
    let buffer = &mut memory[start..start + write_bytes];
    if order.direct {
        // SAFETY: the range is exactly `buffer`, which is borrowed exclusively from the local `memory` and outlives the
        // call. `MADV_HUGEPAGE` does not change its contents.
        unsafe { libc::madvise(buffer.as_mut_ptr().cast(), buffer.len(), libc::MADV_HUGEPAGE) };
    }
    for (at, len) in blocks(order, u64::from_le_bytes(number)) {
        for block in buffer[..len].chunks_mut(order.block_bytes as usize) {
            connection.read_exact(block)?;
            if order.cipher {
                apply_cipher(block);
            }
            std::hint::black_box(Algorithm::default().digest(block));
        }
        let file = direct.filter(|_| len == write_bytes).unwrap_or(file);
        file.write_all_at(&buffer[..len], at)?;
    }
    Ok(())
}

/// Encrypts the block in place, at the same CPU cost as the nodes' TLS. The key and nonce are fixed, so a second call
/// decrypts it.
fn apply_cipher(block: &mut [u8]) {
    let key = LessSafeKey::new(UnboundKey::new(&AES_128_GCM, &[0; 16]).expect("16 bytes"));
    let tag = key.seal_in_place_separate_tag(Nonce::assume_unique_for_key([0; 12]), Aad::empty(), block);
    std::hint::black_box(tag.expect("a block is short enough").as_ref());
}

fn send(order: &Order) -> Result<Sender> {
    let before = Cpu::of(std::process::id())?;
    let file = File::open(&order.file)?;
    let connections = (0..order.streams).map(|_| Ok(TcpStream::connect(order.address)?));
    let connections: Vec<TcpStream> = connections.collect::<Result<_>>()?;
    std::thread::scope(|scope| {
        let file = &file;
        let threads: Vec<_> = (0..)
            .zip(connections)
            .map(|(stream, connection)| scope.spawn(move || give(order, stream, connection, file)))
            .collect();
        for thread in threads {
            thread.join().expect("the floor does not panic")?;
        }
        anyhow::Ok(())
    })?;
    Sender::since(before, std::process::id())
}

fn give(order: &Order, stream: u64, mut connection: TcpStream, file: &File) -> Result<()> {
    // Wait for the receiver's signal that its clock has started.
    connection.read_exact(&mut [0])?;
    connection.write_all(&stream.to_le_bytes())?;
    if order.cipher {
        let mut buffer = vec![0; order.block_bytes as usize];
        for (at, len) in blocks(order, stream) {
            for done in (0..len).step_by(buffer.len()) {
                let block = &mut buffer[..(len - done).min(order.block_bytes as usize)];
                file.read_exact_at(block, at + done as u64)?;
                apply_cipher(block);
                connection.write_all(block)?;
            }
        }
        return Ok(());
    }
    for (mut at, mut len) in blocks(order, stream) {
        while len > 0 {
            let sent = rustix::fs::sendfile(&connection, file, Some(&mut at), len)?;
            ensure!(sent > 0, "{} is shorter than it was", order.file.display());
            len -= sent;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::Ipv4Addr;

    #[test]
    fn each_block_is_assigned_to_exactly_one_stream() {
        for (size, streams) in [(1, 1), (10, 3), (1000, 2), (1024, 4)] {
            let order = Order {
                receives: true,
                address: SocketAddrV4::new(Ipv4Addr::LOCALHOST, 0),
                file: PathBuf::new(),
                size_bytes: size,
                block_bytes: 10,
                streams,
                direct: false,
                cipher: false,
            };
            let mut all: Vec<_> = (0..streams).flat_map(|i| blocks(&order, i)).collect();
            all.sort_unstable();
            let mut at = 0;
            for (start, len) in all {
                assert_eq!(start, at, "{size} in {streams}");
                at += len as u64;
            }
            assert_eq!(at, size);
        }
    }

    #[test]
    fn baseline_transfer_with_buffered_io_copies_the_file_unchanged() {
        copy(100_003, false, false);
    }

    #[test]
    fn baseline_transfer_with_direct_io_copies_a_file_with_a_partial_last_write_unchanged() {
        copy(DIRECT_WRITE_BYTES + 100_003, true, false);
    }

    #[test]
    fn encrypted_baseline_transfer_writes_the_decrypted_file() {
        copy(DIRECT_WRITE_BYTES + 100_003, true, true);
    }

    fn copy(size: u64, direct: bool, cipher: bool) {
        let directory = tempfile::tempdir().unwrap();
        let (from, to) = (directory.path().join("from"), directory.path().join("to"));
        let bytes: Vec<u8> = (0..size).map(|i| (i % 251) as u8).collect();
        std::fs::write(&from, &bytes).unwrap();
        let address = crate::cluster::loopback().parse().unwrap();
        let order = |receives, file: &Path| Order {
            receives,
            address,
            file: file.to_owned(),
            size_bytes: bytes.len() as u64,
            block_bytes: 4096,
            streams: 3,
            direct,
            cipher,
        };
        let (receives, sends) = (order(true, &to), order(false, &from));
        std::thread::scope(|scope| {
            let receiver = scope.spawn(|| receive(&receives));
            // Retry, because the receiver may not be listening yet.
            while send(&sends).is_err() && !receiver.is_finished() {
                std::thread::yield_now();
            }
            receiver.join().unwrap().unwrap();
        });
        assert!(std::fs::read(&to).unwrap() == bytes);
    }
}

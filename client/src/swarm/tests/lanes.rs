//! Several connections to one peer.

use super::*;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
};

/// A proxy that throttles the first connection until a later one has carried two blocks, and cuts each later one
/// after `cut_after` bytes. Without lanes, a transfer through it outlasts [`PATIENCE`].
async fn proxy(listener: TcpListener, to: SocketAddr, cut_after: usize) {
    let lane_worked = CancellationToken::new();
    for number in 0..u32::MAX {
        let (mut requests, mut puller) = listener.accept().await.unwrap().0.into_split();
        let (mut responses, mut server) = TcpStream::connect(to).await.unwrap().into_split();
        tokio::spawn(async move { tokio::io::copy(&mut requests, &mut server).await });
        let lane_worked = lane_worked.clone();
        tokio::spawn(async move {
            let (mut buffer, mut carried) = (vec![0; 32 << 10], 0);
            while let Ok(n @ 1..) = responses.read(&mut buffer).await
                && puller.write_all(&buffer[..n]).await.is_ok()
            {
                carried += n;
                if number == 0 {
                    lane_worked
                        .run_until_cancelled(tokio::time::sleep(Duration::from_millis(40)))
                        .await;
                } else if carried > cut_after {
                    return;
                } else if carried > 2 * BLOCK as usize {
                    lane_worked.cancel();
                }
            }
        });
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_capped_flow_gets_lanes_and_losing_them_loses_no_block() {
    let (m, bytes, seal) = model_of(200);
    let a = Node::start("a", &m).await;
    a.fill(&bytes, a.all());
    for cut_after in [usize::MAX, 5 * BLOCK as usize / 2] {
        let b = Node::start("b", &m).await;
        let (listener, address, _) = a.impostor("a", true).await;
        tokio::spawn(proxy(listener, a.address, cut_after));
        let (_p, peers) = watch::channel(vec![address]);
        let (_s, seal_rx) = sealed(Some(seal));
        finish(b.fetch(&peers, &seal_rx).0).await.unwrap();
        b.assert_equals(&bytes);
        assert_eq!(b.counters.load(), (m.total_size_bytes, 0));
        assert!(b.bad.lock().is_empty());
    }
}

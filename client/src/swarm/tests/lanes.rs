//! Tests of lanes, the additional connections to one peer.

use super::*;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
};

/// A proxy that throttles the first connection until a later one has carried two blocks, and cuts each later one
/// after `cut_after` bytes. Without lanes, a transfer through it outlasts [`PATIENCE`].
async fn proxy(
    listener: TcpListener,
    to: SocketAddr,
    cut_after: usize,
    lane_worked: CancellationToken,
    before_lanes: impl Fn(),
) {
    for number in 0..u32::MAX {
        let (mut requests, mut client) = listener.accept().await.unwrap().0.into_split();
        if number == 1 {
            before_lanes();
        }
        let (mut responses, mut server) = TcpStream::connect(to).await.unwrap().into_split();
        tokio::spawn(async move { tokio::io::copy(&mut requests, &mut server).await });
        let lane_worked = lane_worked.clone();
        tokio::spawn(async move {
            let (mut buffer, mut carried) = (vec![0; 32 << 10], 0);
            while let Ok(n @ 1..) = responses.read(&mut buffer).await
                && client.write_all(&buffer[..n]).await.is_ok()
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
async fn throttled_fetch_opens_extra_connections_and_completes_even_if_they_are_cut() {
    let (m, bytes, seal) = model_of(200);
    let a = Node::start("a", &m).await;
    a.fill(&bytes, a.all());
    for cut_after in [usize::MAX, 5 * BLOCK as usize / 2] {
        let b = Node::start("b", &m).await;
        let (listener, address, _) = a.impostor("a", true).await;
        tokio::spawn(proxy(listener, a.address, cut_after, Default::default(), || ()));
        let (_p, peers) = watch::channel(vec![address]);
        let (_s, seal_rx) = sealed(Some(seal));
        finish(b.fetch(&peers, &seal_rx).0).await.unwrap();
        b.assert_equals(&bytes);
        assert_eq!(b.counters.load(), (m.total_size_bytes, 0));
        assert!(b.bad.lock().is_empty());
    }
}

/// A safetensors file of 200 blocks. Each revision adds its own small changes to the same noise.
fn weights(revision: u8) -> (Arc<Manifest>, Vec<Vec<u8>>, Seal) {
    const HEADER_BYTES: usize = 128;
    let data_bytes = 200 * BLOCK as usize - 8 - HEADER_BYTES;
    let header =
        format!(r#"{{"w":{{"dtype":"U8","shape":[{data_bytes}],"data_offsets":[0,{data_bytes}]}}}}"#);
    let mut data = mooncake_testing::data::noise(u64::MAX, data_bytes);
    mooncake_testing::data::add_noise(&mut data, revision.into());
    let header = format!("{header:HEADER_BYTES$}");
    let bytes = vec![[&(HEADER_BYTES as u64).to_le_bytes(), header.as_bytes(), &data].concat()];
    let mut m = Manifest::clone(&manifest(&[("model.safetensors", bytes[0].len())]));
    m.model.revision = format!("r{revision}");
    let seal = seal_of(&m, &bytes);
    (Arc::new(m), bytes, seal)
}

fn publish(store: &Store, (m, bytes, seal): &(Arc<Manifest>, Vec<Vec<u8>>, Seal)) {
    let copy = store.begin(new_copy(m)).unwrap();
    for (block, part) in (0..).zip(bytes[0].chunks(BLOCK as usize)) {
        copy.write_own_block(block, part).unwrap();
    }
    copy.publish(seal).unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn extra_connections_use_the_agreed_delta_base_and_the_cache_is_freed_afterwards() {
    let [older, better, (m, bytes, seal)] = [1, 2, 3].map(weights);
    let (a, b) = (Node::start("a", &m).await, Node::start("b", &m).await);
    a.fill(&bytes, a.all());
    for (node, base) in [(&a, &older), (&b, &older), (&b, &better)] {
        publish(&node.store, base);
    }
    let agreed = older.0.model.clone();
    let candidates = vec![better.0.model.clone(), agreed.clone()];
    let savings = Arc::new(Savings {
        candidates,
        ..Savings::default()
    });
    let (listener, address, _) = a.impostor("a", true).await;
    let (store, lane_worked) = (a.store.clone(), CancellationToken::new());
    tokio::spawn(proxy(
        listener,
        a.address,
        usize::MAX,
        lane_worked.clone(),
        move || publish(&store, &better),
    ));

    let (_p, peers) = watch::channel(vec![address]);
    let (_s, seal) = sealed(Some(seal));
    let fetch = b.swarm.replicate(
        b.copy.clone(),
        peers,
        seal,
        (b.counters.clone(), savings.clone()),
        Arc::new(drop),
        CancellationToken::new(),
    );
    tokio::time::timeout(PATIENCE, fetch).await.unwrap().unwrap();
    b.assert_equals(&bytes);
    assert!(lane_worked.is_cancelled(), "no lane carried a block");
    assert_eq!(savings.base.get(), Some(&agreed));
    assert_eq!(b.swarm.coding().failures.load(Ordering::Relaxed), 0);
    assert!(!b.swarm.coding().has_cache());
}

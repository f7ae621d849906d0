//! Sets up TLS for the loopback benchmark's encrypted transfer.

use crate::{
    process::{Process, binary_path},
    testbed::Testbed,
};
use anyhow::{Result, ensure};
use std::process::Command;

/// Enables TLS in mode `prefer`, which encrypts every connection within the cluster but still accepts the benchmark's
/// plaintext requests.
pub(super) fn enable_tls(bed: &mut Testbed) -> Result<()> {
    let (pki, cluster) = (bed.dir().join("pki"), &mut bed.cluster);
    let mut init = Command::new(binary_path("mooncakectl")?);
    init.args(["certs", "init", "--node", "*"]).arg(&pki);
    let configure = |process: &mut Process, name: &str| {
        let pki = pki.display();
        process.args_mut().extend([
            "--tls-mode=prefer".to_owned(),
            format!("--tls-ca-file={pki}/ca.crt"),
            format!("--tls-cert-file={pki}/{name}.crt"),
            format!("--tls-key-file={pki}/{name}.key"),
        ]);
    };
    for (id, master) in (1..).zip(&mut cluster.masters) {
        init.arg(format!("--master={id}=localhost"));
        configure(master, &format!("master-{id}"));
    }
    cluster
        .clients
        .iter_mut()
        .for_each(|client| configure(client, "node"));
    let output = init.output()?;
    ensure!(
        output.status.success(),
        "cannot create certificates: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(())
}

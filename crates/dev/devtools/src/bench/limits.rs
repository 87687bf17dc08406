//! Measures the hardware limits that matter to an ordering service: signature verification, disk
//! syncs and TLS throughput.
//!
//! The performance of shared machines varies from hour to hour. Throughput is therefore easier to
//! compare as a fraction of limits that were measured in the same run.

use std::fmt;
use std::io::{self, Write as _};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use quorate_identity::UnixTime;
use quorate_identity::keys::{KeyPair, SignatureScheme};
use quorate_identity::rpc_tls::{RpcIdentity, rpc_client_config, rpc_server_config};
use quorate_runtime::Clock;
use quorate_runtime::tasks::blocking;
use rustls_pki_types::ServerName;
use serde::Serialize;
use tempfile::NamedTempFile;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::{TlsAcceptor, TlsConnector};

/// How long each hardware limit (signature, disk sync and TLS rate) is measured.
const WINDOW: Duration = Duration::from_secs(1);
/// The record that is appended before each sync in the disk measurement.
const RECORD: [u8; 4_096] = [0x51; 4_096];
/// Bytes per write in the TLS measurement.
const CHUNK_BYTES: usize = 64 * 1024;
/// Number of signature verifications between two reads of the clock.
const VERIFICATIONS_PER_BATCH: u64 = 64;

/// The measured hardware limits of the local machine.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct HardwareLimits {
    /// ECDSA P-256 signature verifications per second on one core.
    pub(super) verifications_per_second_and_core: f64,
    /// Sequential 4 KiB appends per second to one file, each followed by `fdatasync`.
    pub(super) syncs_per_second: f64,
    /// Bytes per second through one loopback TLS connection.
    pub(super) tls_bytes_per_second: f64,
}

impl HardwareLimits {
    /// Measures the machine's signature verification, disk sync and TLS rates, which takes three
    /// seconds. The disk measurement writes a file in `directory`.
    pub(super) async fn measure(directory: &Path) -> Result<Self> {
        let path = directory.to_owned();
        let work = move || (verification_rate(), sync_rate(&path));
        let (verifications, syncs) = blocking("measuring limits", work).await?;
        Ok(Self {
            verifications_per_second_and_core: verifications,
            syncs_per_second: syncs.context("cannot measure fdatasync")?,
            tls_bytes_per_second: tls_throughput()
                .await
                .context("cannot measure TLS throughput over loopback")?,
        })
    }
}

fn verification_rate() -> f64 {
    let key = KeyPair::generate(SignatureScheme::EcdsaP256);
    let message = [7_u8; 1_024];
    let signature = key.sign(&message);
    let started_at = Instant::now();
    let mut count = 0;
    while started_at.elapsed() < WINDOW {
        for _ in 0..VERIFICATIONS_PER_BATCH {
            // `black_box` prevents the compiler from optimising the verification away.
            let _ = std::hint::black_box(key.public().verify(&message, &signature));
        }
        count += VERIFICATIONS_PER_BATCH;
    }
    count as f64 / started_at.elapsed().as_secs_f64()
}

fn sync_rate(directory: &Path) -> io::Result<f64> {
    let mut file = NamedTempFile::new_in(directory)?;
    let started_at = Instant::now();
    let mut count = 0_u32;
    while started_at.elapsed() < WINDOW {
        file.write_all(&RECORD)?;
        file.as_file().sync_data()?;
        count += 1;
    }
    Ok(f64::from(count) / started_at.elapsed().as_secs_f64())
}

async fn tls_throughput() -> Result<f64> {
    let now = Clock::system().now_seconds();
    let clock: quorate_identity::Clock = Arc::new(move || UnixTime(now));
    let identity = RpcIdentity::self_signed(&["localhost".to_owned()], UnixTime(now))?;
    let server = rpc_server_config(&identity.credentials()?, &[], Arc::clone(&clock));
    let client = rpc_client_config(identity.certificates_pem().as_bytes(), &[], clock)?;
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let address = listener.local_addr()?;
    let receiving = async {
        let (stream, _) = listener.accept().await?;
        let mut stream = TlsAcceptor::from(server).accept(stream).await?;
        let mut buffer = vec![0; CHUNK_BYTES];
        let started_at = Instant::now();
        let mut bytes = 0_u64;
        while started_at.elapsed() < WINDOW {
            match stream.read(&mut buffer).await? {
                0 => break,
                read => bytes += read as u64,
            }
        }
        Ok::<_, io::Error>(bytes as f64 / started_at.elapsed().as_secs_f64())
    };
    let sending = async {
        let stream = TcpStream::connect(address).await?;
        let name = ServerName::try_from("localhost").expect("localhost is a valid host name");
        let mut stream = TlsConnector::from(client).connect(name, stream).await?;
        let chunk = vec![0x51; CHUNK_BYTES];
        // A write fails once the receiver has finished measuring and closed the connection.
        while stream.write_all(&chunk).await.is_ok() {}
        Ok::<_, io::Error>(())
    };
    tokio::select! {
        rate = receiving => Ok(rate?),
        sent = sending => {
            sent?;
            anyhow::bail!("the TLS receiver closed the connection before the measurement finished")
        }
    }
}

impl fmt::Display for HardwareLimits {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "Limits      {:.0} P-256 verifications/s per core, {:.0} fdatasyncs/s, \
             {:.0} MB/s of TLS over loopback",
            self.verifications_per_second_and_core,
            self.syncs_per_second,
            self.tls_bytes_per_second / 1e6
        )
    }
}

//! `quorate node register`, `quorate keys renew --node-ca` and `quorate keys replace`: deliver a
//! [`Registration`]'s CSRs and replies, by HTTP or as files.

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use clap::Args;
use quorate_identity::key_store::Entry;
use quorate_identity::{CertRole, CertificatePath, key_file};
use quorate_ledger::Timestamp;
use quorate_node::NewKeyRecord;
use quorate_node_config::NodeConfiguration;
use quorate_node_keys::registration::{Mode, Registration, Request};
use quorate_node_keys::{BACKUP_SUFFIX, succession};
use quorate_node_network::doorman::{DoormanClient, DoormanError, RequestStatus};
use quorate_runtime::Clock;
use quorate_runtime::backoff::Backoff;
use quorate_runtime::tasks::error_chain;

use crate::exit::Exit;
use crate::password_file;
use crate::progress::Progress;
use crate::roots::{RootPassword, describe, refuse_development_root};

/// How long an unavailable doorman is retried, as in Corda.
const RETRY_TIMEOUT: Duration = Duration::from_secs(600);
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(60));

#[derive(Args)]
pub(super) struct Arguments {
    #[command(flatten)]
    request: RequestOptions,
    /// The notary's key and certificates, exported from another worker as PKCS#12 or PEM
    #[arg(long, value_name = "FILE")]
    notary_key: Option<PathBuf>,
    /// File whose first line is the password of --notary-key
    #[arg(long, value_name = "FILE", requires = "notary_key")]
    notary_key_password_file: Option<PathBuf>,
    /// Accepted for compatibility with Corda. The command never uses the database
    #[arg(short, long)]
    skip_schema_creation: bool,
}

// The options of every command that sends CSRs to the network's CA.
#[derive(Args)]
pub(crate) struct RequestOptions {
    /// The network's root certificate: PEM, PKCS#12 or a trust store. Only a node without a trust
    /// store needs it
    #[arg(short = 't', long, value_name = "FILE")]
    network_root_truststore: Option<PathBuf>,
    #[command(flatten)]
    root_password: RootPassword,
    /// Do not wait or retry. Exits with code 3 if a request is still pending
    #[arg(long, group = "delivery")]
    no_wait: bool,
    /// Write the CSRs to this directory instead of submitting them
    #[arg(long, value_name = "DIR", group = "delivery")]
    csr_out: Option<PathBuf>,
    /// The operator's reply to a CSR from --csr-out: a PEM chain. Repeat the option for each CSR
    #[arg(long, value_name = "FILE", group = "delivery")]
    certificates: Vec<PathBuf>,
}

pub(super) async fn register(
    arguments: Arguments,
    configuration: NodeConfiguration,
) -> Result<ExitCode> {
    let password = password_file::read_or_empty(arguments.notary_key_password_file.as_deref())?;
    let notary_key = arguments.notary_key.map(|file| key_file::read(&[file], &password, None));
    run(Mode::Initial, arguments.request, notary_key.transpose()?, None, configuration).await
}

/// Requests the certificates that `mode` needs, and installs them once they are issued. `resumed` is
/// the code that an earlier run of a replacement has printed.
pub(crate) async fn run(
    mode: Mode,
    arguments: RequestOptions,
    notary_key: Option<Entry>,
    resumed: Option<&str>,
    configuration: NodeConfiguration,
) -> Result<ExitCode> {
    ensure!(
        mode != Mode::ReplaceIdentity || configuration.notary.is_none(),
        "a notary's node cannot replace its identity key; retire the notary, or replace this worker \
         with one of another name"
    );
    let mut doorman = None;
    if arguments.csr_out.is_none() && arguments.certificates.is_empty() {
        let services = configuration.network_services.as_ref().context(
            "no doorman is configured; set networkServices in node.conf, or register with files \
             by passing --csr-out DIR",
        )?;
        doorman = Some(DoormanClient::new(services)?);
    }
    let roots = arguments.network_root_truststore.as_deref();
    let roots = roots.map(|file| arguments.root_password.read_roots(file)).transpose()?;
    if let Some(roots) = &roots {
        refuse_development_root(roots, configuration.dev_mode)?;
        for root in roots.roots() {
            show!("Network root: {}", describe(root));
        }
    }
    if notary_key.is_some() {
        show!(
            "WARNING: this worker must use the notary's existing database or channel, and its \
             notary.ordering.initialDigest after a migration. Otherwise it signs double spends."
        );
    }
    let options = configuration.key_options();
    let mut registration =
        Registration::open(&options, mode, roots, notary_key, resumed, crate::now())?;
    if let Some(code) = registration.resume_code() {
        show!("To continue this replacement in another run, add: --resume {code}");
    }
    if let Some(key) = registration.generated_notary_key()
        && let Some(record) = NewKeyRecord::of(&configuration, key)
    {
        let path = record.path().display();
        let now = Timestamp::from_micros(Clock::system().now_micros());
        record.write(now).with_context(|| format!("cannot write {path}"))?;
        show!(
            "The notary's key is new. Copy {path} to its other workers after their registration."
        );
    }

    for file in &arguments.certificates {
        accept_file(&mut registration, file)
            .with_context(|| format!("cannot use {}", file.display()))?;
    }
    let outstanding = registration.outstanding();
    for request in &outstanding {
        let key = request.public_key().to_string_short();
        show!("The {} key of {} is {key}.", request.role, request.name);
    }
    let email = configuration.email_address.as_deref().filter(|it| !it.is_empty());
    if let Some(directory) = arguments.csr_out.filter(|_| !outstanding.is_empty()) {
        write_csrs(&registration, email, &directory)?;
        return Ok(ExitCode::SUCCESS);
    }
    if let Some(doorman) = doorman {
        let exchange = Exchange {
            doorman,
            email,
            waits: !arguments.no_wait,
            progress: Progress::spinner("Waiting for the network's operator"),
        };
        exchange.run(&mut registration).await?;
        if !registration.outstanding().is_empty() {
            show!("Run this command again after the approval{}.", resume_hint(&registration));
            return Ok(Exit::Incomplete.into());
        }
    }
    install(registration, mode, options.directory)?;
    Ok(ExitCode::SUCCESS)
}

fn accept_file(registration: &mut Registration<'_>, file: &Path) -> Result<()> {
    let entry = key_file::read(&[file.to_owned()], "", None)?;
    let reply = CertificatePath::from_ders(&entry.certificates)?;
    Ok(registration.accept(reply, crate::now())?)
}

fn write_csrs(
    registration: &Registration<'_>,
    email: Option<&str>,
    directory: &Path,
) -> Result<()> {
    for request in registration.outstanding() {
        let file = directory.join(match request.role {
            CertRole::ServiceIdentity => "notary.csr",
            _ => "node.csr",
        });
        let pem = registration.csr(&request, email)?.to_pem();
        quorate_atomic_file::create_dir_all(directory)
            .and_then(|()| quorate_atomic_file::replace(&file, pem.as_bytes(), 0o644))
            .with_context(|| format!("cannot write {}", file.display()))?;
        show!("Wrote {}. Send it to the network's operator.", file.display());
    }
    let resume = resume_hint(registration);
    show!(
        "Then repeat this command with --certificates FILE for each reply, without --csr-out{resume}."
    );
    Ok(())
}

fn resume_hint(registration: &Registration<'_>) -> String {
    registration.resume_code().map(|code| format!(", and with --resume {code}")).unwrap_or_default()
}

fn install(registration: Registration<'_>, mode: Mode, directory: &Path) -> Result<()> {
    let is_needed = registration.is_needed();
    let keys = registration.install(crate::now())?;
    let name = keys.name();
    let request_file = directory.join(succession::REQUEST_FILE);
    let directory = directory.display();
    if !is_needed {
        show!(
            "{name} is already registered. To change its certificates or keys, run `quorate keys \
             renew --node-ca` or `quorate keys replace`."
        );
        return Ok(());
    }
    show!("Registered {name} under the root {}.", describe(keys.root()));
    show!("The earliest certificate expiry is {}.", keys.expires_at());
    match mode {
        Mode::Renew => show!("Back up {directory}."),
        _ => {
            show!("Back up {directory}, and copy it to the node's other instances, if it has any.")
        }
    }
    if mode == Mode::ReplaceIdentity
        && let Some(request) = succession::request(&keys)
    {
        show!("Send {} to the network's operator.", request_file.display());
        show!("Confirm its hash to the operator by another channel: {}", request.hash());
        show!("After the operator has published the key succession, run `quorate node recover`.");
    } else if mode == Mode::Renew {
        show!(
            "A running instance reloads the certificates, and passes them to the other instances."
        );
        show!("The previous key stores are kept as *{BACKUP_SUFFIX}.");
    } else if mode != Mode::Initial {
        show!("Restart each instance. The previous key stores are kept as *{BACKUP_SUFFIX}.");
    }
    Ok(())
}

/// Submits requests to a doorman and polls for the replies.
struct Exchange<'a> {
    doorman: DoormanClient,
    email: Option<&'a str>,
    waits: bool,
    progress: Progress,
}

impl Exchange<'_> {
    async fn run(self, registration: &mut Registration<'_>) -> Result<()> {
        let mut announced = Vec::new();
        loop {
            let mut delay = None;
            for request in registration.outstanding() {
                let name = &request.name;
                let polled = self.poll(registration, &request).await;
                let (id, status) = polled.with_context(|| match request.role {
                    CertRole::ServiceIdentity => format!(
                        "cannot register the notary {name} (a new worker of an existing notary \
                         needs --notary-key)"
                    ),
                    _ => format!("cannot register {name}"),
                })?;
                match status {
                    RequestStatus::Approved(reply) => {
                        let refused = || format!("the reply to request {id} is refused");
                        let role = request.role;
                        let has_role = reply.leaf().role() == Some(role);
                        ensure!(has_role, "{}: its role is not {role}", refused());
                        registration.accept(reply, crate::now()).with_context(refused)?;
                    }
                    RequestStatus::Pending(interval) => {
                        delay = Some(interval);
                        if !announced.contains(&request.role) {
                            announced.push(request.role);
                            let text = format!("Request {id} for {name} is waiting for approval.");
                            self.progress.print(&text);
                        }
                    }
                    RequestStatus::Rejected(reason) => {
                        registration.set_request_id(&request, None)?;
                        bail!(
                            "request {id} for {name} was rejected: {reason}\nRun the command \
                             again to submit a new request for the same key."
                        );
                    }
                    RequestStatus::Unknown => bail!(
                        "the doorman accepted request {id} but cannot find it; ask the network's \
                         operator to check that all its instances share one database"
                    ),
                }
            }
            match delay.filter(|_| self.waits) {
                Some(delay) => tokio::time::sleep(delay).await,
                None => return Ok(()),
            }
        }
    }

    /// Returns the ID and status of a request. Submits it first if the doorman does not have it.
    async fn poll(
        &self,
        registration: &Registration<'_>,
        request: &Request,
    ) -> Result<(String, RequestStatus)> {
        if let Some(id) = registration.request_id(request) {
            let status = self.retry(|| self.doorman.status(&id)).await?;
            if !matches!(status, RequestStatus::Unknown) {
                return Ok((id, status));
            }
            let text = format!("The doorman no longer has request {id}. Submitting it again.");
            self.progress.print(&text);
        }
        let csr = registration.csr(request, self.email)?;
        let id = self.retry(|| self.doorman.submit(&csr)).await?;
        registration.set_request_id(request, Some(&id))?;
        let status = self.retry(|| self.doorman.status(&id)).await?;
        Ok((id, status))
    }

    async fn retry<T, F>(&self, attempt: impl Fn() -> F) -> Result<T>
    where
        F: Future<Output = Result<T, DoormanError>>,
    {
        let started = Instant::now();
        let mut retries = 0;
        loop {
            let reason = match attempt().await {
                Err(error) if error.is_transient() => error_chain(&error),
                result => return Ok(result?),
            };
            ensure!(
                self.waits && started.elapsed() < RETRY_TIMEOUT,
                "{reason}\nCheck doormanURL and, for a private HTTPS CA, \
                 networkServices.caCertificatesPath. Run the command again to resume."
            );
            let delay = RETRY_BACKOFF.delay(retries);
            self.progress.print(&format!("Retrying in {delay:?}: {reason}"));
            tokio::time::sleep(delay).await;
            retries += 1;
        }
    }
}

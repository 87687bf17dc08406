//! The singleton job that renews the node's certificates before they expire (decision 0074). It writes this
//! instance's key stores, and [`certificates`](crate::lifecycle::certificates) does the rest.

use std::sync::Arc;
use std::time::Duration;

use quorate_identity::{CertRole, CertificatePath, Csr, NodeKeys, UnixTime};
use quorate_node_config::NodeConfiguration;
use quorate_node_keys::registration::{Mode, Registration, RegistrationError};
use quorate_node_keys::renewal::{Issuer, due};
use quorate_node_keys::{NodeKeysError, renew_certificates};
use quorate_node_network::doorman::{DoormanClient, DoormanError, RequestStatus};
use quorate_runtime::Clock;
use quorate_runtime::tasks::{TaskFailure, blocking, error_chain};
use quorate_storage::Store;
use tokio::sync::watch;

use crate::lifecycle::warnings::{ScopedWarning, Warning};

/// The interval between checks whether a renewal is due, and the pause after a failure.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// The shortest interval between polls of a pending request. Each decrypts the key stores.
const MIN_POLL_INTERVAL: Duration = Duration::from_secs(5);

/// The shortest interval between two requests for a certificate, and the pause after a rejection or a renewal.
const REQUEST_INTERVAL: Duration = Duration::from_secs(86_400);

/// The settings with the time and the ID of the last request that any instance has submitted.
const NODE_REQUEST_SETTING: &str = "nodeCertificateRequest";
const NOTARY_REQUEST_SETTING: &str = "notaryCertificateRequest";

const PENDING_REMEDY: &str = "Ask the network's operator to approve the request.";
const FAILURE_REMEDY: &str = "Remove the cause, or renew with `quorate keys renew --node-ca`. If the key stores \
    are read-only, renew a copy of them, and then replace the files.";

#[derive(Debug, thiserror::Error)]
enum RenewalError {
    #[error(transparent)]
    Registration(#[from] RegistrationError),
    #[error(transparent)]
    Keys(#[from] NodeKeysError),
    #[error(transparent)]
    Doorman(#[from] DoormanError),
    #[error(transparent)]
    Task(#[from] TaskFailure),
    #[error(transparent)]
    Store(#[from] quorate_storage::Error),
    #[error("request {id} is unknown or outdated, and the node submits at most one a day")]
    Outdated { id: String },
    #[error("the network's operator has rejected request {id}: {reason}")]
    Rejected { id: String, reason: String },
}

enum Outcome {
    Renewed,
    Pending { id: String, interval: Duration },
}

/// An outstanding request of the registration.
struct Submission {
    csr: Csr,
    id: Option<String>,
}

pub(crate) struct Renewal {
    pub(crate) configuration: Arc<NodeConfiguration>,
    pub(crate) keys: watch::Receiver<Arc<NodeKeys>>,
    pub(crate) store: Store,
    pub(crate) clock: Clock,
    pub(crate) warning: ScopedWarning,
}

impl Renewal {
    /// Runs for ever. Cancellation-safe.
    pub(crate) async fn run(mut self) {
        loop {
            let now = self.now();
            let issuer = due(&self.keys.borrow_and_update(), now);
            let result = match issuer {
                None => None,
                Some(Issuer::NodeCa) => Some(self.reissue().await),
                Some(Issuer::Doorman) => Some(Box::pin(self.ask_doorman()).await),
            };
            let pause = self.report(result);
            let clock = &self.clock;
            tokio::select! {
                () = clock.sleep(pause) => {}
                // The operator may have renewed by hand. Certificates that are due at once, because their
                // CA expires soon, must not cause the next request.
                Ok(_) = self.keys.wait_for(|it| due(it, UnixTime(clock.now_seconds())).is_none()),
                    if issuer.is_some() => {}
            }
        }
    }

    /// Returns the pause before the next check.
    fn report(&self, result: Option<Result<Outcome, RenewalError>>) -> Duration {
        let (warning, pause) = match result {
            None => (None, CHECK_INTERVAL),
            Some(Ok(Outcome::Renewed)) => {
                tracing::info!("renewed the node's certificates");
                (None, REQUEST_INTERVAL)
            }
            Some(Ok(Outcome::Pending { id, interval })) => {
                let message =
                    format!("The renewal of the certificates waits for approval as request {id}.");
                (Some(Warning::new(message, PENDING_REMEDY)), interval.max(MIN_POLL_INTERVAL))
            }
            Some(Err(error)) => {
                let message =
                    format!("The node cannot renew its certificates: {}", error_chain(&error));
                tracing::warn!("{message}");
                let is_rejected = matches!(error, RenewalError::Rejected { .. });
                let pause = if is_rejected { REQUEST_INTERVAL } else { CHECK_INTERVAL };
                (Some(Warning::new(message, FAILURE_REMEDY)), pause)
            }
        };
        self.warning.set(warning);
        pause
    }

    fn now(&self) -> UnixTime {
        UnixTime(self.clock.now_seconds())
    }

    async fn reissue(&self) -> Result<Outcome, RenewalError> {
        let configuration = Arc::clone(&self.configuration);
        let now = self.now();
        blocking("renew certificates", move || {
            renew_certificates(&configuration.key_options(), now)
        })
        .await??;
        Ok(Outcome::Renewed)
    }

    /// Submits or polls each request once, and installs the certificates if all are approved.
    async fn ask_doorman(&self) -> Result<Outcome, RenewalError> {
        let services = self.configuration.network_services.as_ref();
        let doorman = DoormanClient::new(services.expect("the job needs a doorman"))?;
        let mut pending = None;
        let mut replies = Vec::new();
        // This writes the pending key store, so a node with read-only keys submits nothing.
        for (index, submission) in self.submissions().await?.into_iter().enumerate() {
            let id = match submission.id {
                Some(id) => id,
                None => self.submit(&doorman, index, &submission.csr).await?,
            };
            match doorman.status(&id).await? {
                RequestStatus::Approved(reply) if self.is_renewal(&reply) => replies.push(reply),
                RequestStatus::Pending(interval) => {
                    pending = Some(Outcome::Pending { id, interval })
                }
                RequestStatus::Rejected(reason) => {
                    self.set_request_id(index, None).await?;
                    return Err(RenewalError::Rejected { id, reason });
                }
                RequestStatus::Approved(_) | RequestStatus::Unknown => {
                    self.set_request_id(index, None).await?;
                    return Err(RenewalError::Outdated { id });
                }
            }
        }
        match pending {
            Some(pending) => Ok(pending),
            None => self.install(replies).await.map(|()| Outcome::Renewed),
        }
    }

    /// Submits `csr` and returns the ID of its request. Within [`REQUEST_INTERVAL`] of the last submission
    /// it returns that one's ID instead, so that restarts and failovers cause no further requests.
    async fn submit(
        &self,
        doorman: &DoormanClient,
        index: usize,
        csr: &Csr,
    ) -> Result<String, RenewalError> {
        let setting = match csr.role() {
            CertRole::ServiceIdentity => NOTARY_REQUEST_SETTING,
            _ => NODE_REQUEST_SETTING,
        };
        let now = self.now().0;
        let last = self.store.setting(setting).await?;
        if let Some((time, id)) = last.as_deref().and_then(|it| it.split_once(' '))
            && time.parse().is_ok_and(|time| now.abs_diff(time) < REQUEST_INTERVAL.as_secs())
        {
            return Ok(id.to_owned());
        }
        // The doorman returns the same ID while the request is pending, so a crash here is harmless.
        let id = doorman.submit(csr).await?;
        tracing::info!(id, "asked the doorman to renew a certificate");
        self.store.replace_setting(setting, last, format!("{now} {id}")).await?;
        self.set_request_id(index, Some(id.clone())).await?;
        Ok(id)
    }

    /// The approval of a request from before another instance's renewal is outdated.
    fn is_renewal(&self, reply: &CertificatePath) -> bool {
        let keys = self.keys.borrow();
        let mut current = std::iter::once(keys.node_ca()).chain(keys.notary_service());
        let issued = |path: &CertificatePath| path.leaf().validity().not_before;
        !current
            .any(|it| it.key().public() == reply.public_key() && issued(it.path()) >= issued(reply))
    }

    async fn submissions(&self) -> Result<Vec<Submission>, RenewalError> {
        let email = self.configuration.email_address.clone().filter(|it| !it.is_empty());
        self.with_registration(move |registration| {
            let mut submissions = Vec::new();
            for request in registration.outstanding() {
                let csr = registration.csr(&request, email.as_deref())?;
                submissions.push(Submission { csr, id: registration.request_id(&request) });
            }
            Ok(submissions)
        })
        .await
    }

    async fn set_request_id(&self, index: usize, id: Option<String>) -> Result<(), RenewalError> {
        self.with_registration(move |registration| match registration.outstanding().get(index) {
            Some(request) => registration.set_request_id(request, id.as_deref()),
            None => Ok(()),
        })
        .await
    }

    async fn install(&self, replies: Vec<CertificatePath>) -> Result<(), RenewalError> {
        let now = self.now();
        self.with_registration(move |mut registration| {
            for reply in replies {
                registration.accept(reply, now)?;
            }
            registration.install(now).map(drop)
        })
        .await
    }

    /// Holds the registration's lock only during `work`, so that the operator's commands can run between.
    async fn with_registration<T: Send + 'static>(
        &self,
        work: impl FnOnce(Registration<'_>) -> Result<T, RegistrationError> + Send + 'static,
    ) -> Result<T, RenewalError> {
        let configuration = Arc::clone(&self.configuration);
        let now = self.now();
        let open = move || {
            let options = configuration.key_options();
            work(Registration::open(&options, Mode::Renew, None, None, None, now)?)
        };
        Ok(blocking("renew certificates", open).await??)
    }
}

//! The channel participation REST API (`/participation/v1/channels`), which `osnadmin` uses.
//!
//! [`router`] translates HTTP requests into calls to [`Participation`], and the results into the
//! status codes, headers and bodies that Fabric returns. This module handles only HTTP. The
//! registrar, which implements the trait, decides whether a join block is acceptable.

mod form;
#[cfg(feature = "fuzzing")]
pub(crate) mod fuzzing;

use std::fmt;
use std::sync::Arc;

use axum::Router;
use axum::body::Body;
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use futures::future::{BoxFuture, ready};
use hyper::header::{HeaderMap, HeaderName, HeaderValue};
use hyper::{Method, Request, StatusCode, header};
use quorate_blockstore::PruneSummary;
use quorate_fabric::BlockNumber;
use quorate_fabric::envelope::ChannelId;
use quorate_orderer_admin::admin_client::{
    ChannelInfoResponse, ChannelListResponse, ListedChannel,
};
use quorate_orderer_admin::status::Progress;
use quorate_runtime::Entropy;
use quorate_runtime::go_json::{error_response, line_response};
use quorate_runtime::telemetry::LogLimiter;

use crate::config::ChannelParticipation;
use crate::transport::https::{REQUEST_ID_HEADER, not_found, set_request_id};

/// The channel operations behind the channel participation API.
pub trait Participation: Send + Sync + 'static {
    /// Lists the channels of this orderer.
    fn list(&self) -> ChannelList;

    /// Returns the state of a channel, or `None` if the channel does not exist.
    fn info(&self, channel: &str) -> Option<ChannelInfo>;

    /// Returns the channel's block replication progress, or `None` if the channel is not catching
    /// up.
    fn progress<'a>(&'a self, channel: &'a str) -> BoxFuture<'a, Option<Progress>> {
        let _ = channel;
        Box::pin(ready(None))
    }

    /// Joins the channel described by `block`, an encoded config block exactly as the client sent
    /// it. The implementation must validate the block.
    fn join(&self, block: Bytes) -> BoxFuture<'_, Result<ChannelInfo, JoinError>>;

    /// Validates and orders `envelope`, an encoded `CONFIG_UPDATE` envelope exactly as the client
    /// sent it.
    fn update(&self, envelope: Bytes) -> BoxFuture<'_, Result<ChannelInfo, UpdateError>>;

    /// Returns an encoded block of a channel of which this orderer is a consenter.
    fn fetch<'a>(
        &'a self,
        channel: &'a str,
        block: BlockId,
    ) -> BoxFuture<'a, Result<Bytes, AccessError>>;

    /// Deletes the channel's block files that contain only blocks numbered lower than `below`.
    /// Fabric has no such operation.
    fn prune<'a>(
        &'a self,
        channel: &'a str,
        below: BlockNumber,
    ) -> BoxFuture<'a, Result<PruneSummary, PruneError>>;

    /// Removes a channel and its data. The caller has already checked that `channel` is a valid
    /// channel ID.
    fn remove<'a>(&'a self, channel: &'a str) -> BoxFuture<'a, Result<(), RemoveError>>;
}

/// The names of an orderer's channels.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ChannelList {
    /// The name of the legacy system channel, if there is one.
    pub system_channel: Option<String>,
    /// The names of the application channels, in the order in which the API lists them.
    pub channels: Vec<String>,
}

/// The state of one channel on this orderer, as the participation API reports it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ChannelInfo {
    /// The channel name.
    pub name: String,
    /// This orderer's role in the channel.
    pub consensus_relation: ConsensusRelation,
    /// This orderer's status in the channel.
    pub status: ChannelStatus,
    /// The height of this orderer's ledger for the channel, in blocks.
    pub height: BlockNumber,
}

/// An orderer's role in a channel.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ConsensusRelation {
    /// The orderer is a member of the channel's Raft cluster.
    Consenter,
    /// The orderer replicates the channel's blocks but is not a consenter.
    Follower,
    /// The orderer tracks only the channel's configuration. Used only with a system channel.
    ConfigTracker,
    /// Fabric's value for consensus types that have no cluster membership.
    Other,
}

impl ConsensusRelation {
    /// Returns the name that Fabric's API uses for this role.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Consenter => "consenter",
            Self::Follower => "follower",
            Self::ConfigTracker => "config-tracker",
            Self::Other => "other",
        }
    }

    /// Returns the value of the `participation_consensus_relation` metric for this role.
    pub fn metric_value(self) -> i64 {
        match self {
            Self::Other => 0,
            Self::Consenter => 1,
            Self::Follower => 2,
            Self::ConfigTracker => 3,
        }
    }
}

impl fmt::Display for ConsensusRelation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// An orderer's status in a channel.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ChannelStatus {
    /// The orderer is running normally in the channel.
    Active,
    /// The orderer is fetching blocks to catch up to the config block with which it joined.
    Onboarding,
    /// The orderer is not serving the channel.
    Inactive,
    /// The channel has stopped on this orderer because of an error.
    Failed,
}

impl ChannelStatus {
    /// Returns the name that Fabric's API uses for this status.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Active => "active",
            Self::Onboarding => "onboarding",
            Self::Inactive => "inactive",
            Self::Failed => "failed",
        }
    }

    /// Returns the value of the `participation_status` metric for this status.
    pub fn metric_value(self) -> i64 {
        match self {
            Self::Inactive => 0,
            Self::Active => 1,
            Self::Onboarding => 2,
            Self::Failed => 3,
        }
    }
}

impl fmt::Display for ChannelStatus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// An error from joining a channel. The API returns these messages to the client.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum JoinError {
    /// The uploaded bytes cannot be decoded as a block. Contains the decoding error.
    #[error("cannot unmarshal file part config-block into a block: {0}")]
    NotABlock(String),
    /// The uploaded block is not a config block with which a channel can be joined. Contains the
    /// reason.
    #[error("invalid join block: {0}")]
    InvalidBlock(String),
    /// This orderer already has the channel.
    #[error("cannot join: channel already exists")]
    ChannelExists,
    /// Channels cannot be joined through the API while a system channel exists.
    #[error("cannot join: system channel exists")]
    SystemChannelExists,
    /// A system channel cannot be joined while application channels exist.
    #[error("cannot join: application channels already exist")]
    ApplicationChannelsExist,
    /// The channel is still being removed.
    #[error("cannot join: channel pending removal")]
    PendingRemoval,
    /// An earlier removal of the channel failed. The orderer must be restarted before the channel
    /// can be joined.
    #[error("cannot join: channel removal failure")]
    RemovalFailed,
    /// Joining the channel failed for a reason that no other variant covers.
    #[error("cannot join: {0}")]
    Failed(String),
}

/// The block that `osnadmin channel fetch` requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BlockId {
    /// The first block that has not been pruned.
    Oldest,
    /// The last block of the ledger.
    Newest,
    /// The block that contains the current configuration.
    Config,
    /// The block with this number.
    Number(BlockNumber),
}

impl BlockId {
    fn parse(text: &str) -> Option<Self> {
        Some(match text {
            "oldest" => Self::Oldest,
            "newest" => Self::Newest,
            "config" => Self::Config,
            // Fabric casts -1 to `u64::MAX`, which selects the last block of its ledger.
            _ => match text.parse::<i64>().ok()? {
                -1 => Self::Newest,
                number => Self::Number(BlockNumber(number.cast_unsigned())),
            },
        })
    }
}

/// An error from reading or updating a channel. The API returns these messages to the client.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AccessError {
    /// This orderer has no channel with that name.
    #[error("channel does not exist")]
    ChannelNotExist,
    /// This orderer is not a consenter of the channel, or is still onboarding. The message is
    /// Fabric's.
    #[error("channel is not ready, he is a follower")]
    Follower,
    /// The channel is being removed.
    #[error("channel pending removal")]
    PendingRemoval,
    /// An earlier removal of the channel failed.
    #[error("channel removal failure")]
    RemovalFailed,
    /// The request failed for a reason that no other variant covers.
    #[error("{0}")]
    Failed(String),
}

/// An error from updating a channel's configuration. The API returns these messages to the client.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum UpdateError {
    /// The uploaded bytes cannot be decoded as an envelope.
    #[error("cannot unmarshal file part config-update-envelope into an envelope: {0}")]
    NotAnEnvelope(String),
    /// The envelope does not contain a configuration update.
    #[error("invalid config update envelope: {0}")]
    InvalidEnvelope(String),
    /// The channel is unavailable or has rejected the update.
    #[error("cannot update: {0}")]
    Channel(#[from] AccessError),
}

/// An error from removing a channel. The API returns these messages to the client.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RemoveError {
    /// This orderer has no channel with that name.
    #[error("cannot remove: channel does not exist")]
    ChannelNotExist,
    /// An application channel cannot be removed while a system channel exists.
    #[error("cannot remove: system channel exists")]
    SystemChannelExists,
    /// The channel is already being removed.
    #[error("cannot remove: channel pending removal")]
    PendingRemoval,
    /// Removing the channel failed for a reason that no other variant covers.
    #[error("cannot remove: {0}")]
    Failed(String),
}

/// An error from pruning a channel's old blocks.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PruneError {
    /// The channel does not exist on this orderer or is currently unusable.
    #[error("cannot prune: channel does not exist, or has failed")]
    ChannelNotExist,
    /// Deleting the channel's old blocks failed, although the channel exists.
    #[error("cannot prune: {0}")]
    Failed(String),
}

const BLOCK_MEDIA_TYPE: &str = "application/octet-stream";

const DISABLED: &str = "channel participation API is disabled";

/// The query string that adds replication progress to the channel info response. Progress is opt-in
/// because Fabric's tools compare the whole response.
const DETAILED_QUERY: &str = "detailed";

/// The path prefix of Quorate's own channel operations: `<prefix><channel>/prune?below=<block>`.
const QUORATE_CHANNELS_PATH: &str = "/quorate/v1/channels/";

/// The path prefix of the participation API.
const BASE_PATH: &str = "/participation/v1/";

/// The path of the channel collection.
const CHANNELS_PATH: &str = "/participation/v1/channels";

/// Builds the participation API's router on top of `participation`. Serve the router with
/// `https::serve`.
pub fn router(
    options: &ChannelParticipation,
    participation: Arc<dyn Participation>,
    entropy: Entropy,
) -> Router {
    let api = Arc::new(ParticipationApi {
        enabled: options.enabled,
        max_body_bytes: usize::try_from(options.max_request_body_size).unwrap_or(usize::MAX),
        participation,
        rejected_forms: LogLimiter::default(),
        entropy,
    });
    Router::new().fallback(move |request: Request<Body>| {
        let api = api.clone();
        async move { api.handle(request).await }
    })
}

struct ParticipationApi {
    enabled: bool,
    max_body_bytes: usize,
    rejected_forms: LogLimiter,
    participation: Arc<dyn Participation>,
    entropy: Entropy,
}

fn listed_channel(name: String) -> ListedChannel {
    let url = format!("{CHANNELS_PATH}/{name}");
    ListedChannel { name, url }
}

impl ParticipationApi {
    async fn handle(&self, request: Request<Body>) -> Response {
        let path = request.uri().path().to_owned();
        if let Some(rest) = path.strip_prefix(QUORATE_CHANNELS_PATH) {
            let (head, _) = request.into_parts();
            return self.handle_prune(&head.method, head.uri.query(), rest).await;
        }
        let Some(rest) = path.strip_prefix(BASE_PATH) else {
            return if path == BASE_PATH.trim_end_matches('/') {
                redirect(request.method(), StatusCode::TEMPORARY_REDIRECT, BASE_PATH)
            } else {
                not_found()
            };
        };
        let id = request.headers().get(REQUEST_ID_HEADER).cloned();
        let mut response = if !self.enabled {
            error_response(StatusCode::SERVICE_UNAVAILABLE, DISABLED)
        } else if rest.is_empty() {
            if request.method() == Method::GET {
                redirect(request.method(), StatusCode::FOUND, CHANNELS_PATH)
            } else {
                StatusCode::METHOD_NOT_ALLOWED.into_response()
            }
        } else if rest == "channels" {
            self.handle_channels(request).await
        } else {
            match rest.strip_prefix("channels/") {
                Some(name) if !name.is_empty() && !name.contains('/') => {
                    let (head, _) = request.into_parts();
                    let detailed = head.uri.query() == Some(DETAILED_QUERY);
                    self.handle_channel(&head.method, &head.headers, name, detailed).await
                }
                Some(rest) => {
                    let (head, _) = request.into_parts();
                    self.handle_block(&head.method, &head.headers, rest).await
                }
                None => not_found(),
            }
        };
        set_request_id(&mut response, id, &self.entropy);
        response
    }

    /// Handles a request to prune a channel, which is Quorate's extension to Fabric's API.
    async fn handle_prune(&self, method: &Method, query: Option<&str>, rest: &str) -> Response {
        let Some(name) = rest.strip_suffix("/prune") else {
            return not_found();
        };
        if !self.enabled {
            return error_response(StatusCode::SERVICE_UNAVAILABLE, DISABLED);
        }
        if *method != Method::POST {
            return invalid_method(method, "POST");
        }
        if let Err(error) = ChannelId::new(name) {
            return invalid_channel_id(error);
        }
        let mut parameters = query.unwrap_or_default().split('&');
        let below = parameters.find_map(|parameter| parameter.strip_prefix("below="));
        let Some(below) = below.and_then(|number| number.parse().ok()) else {
            return error_response(
                StatusCode::BAD_REQUEST,
                "missing or invalid query parameter below=NUMBER: specify the first block to \
                 keep",
            );
        };
        match self.participation.prune(name, BlockNumber(below)).await {
            Ok(pruned) => with_no_store(line_response(StatusCode::OK, &pruned)),
            Err(error @ PruneError::ChannelNotExist) => {
                error_response(StatusCode::NOT_FOUND, error)
            }
            Err(error) => error_response(StatusCode::INTERNAL_SERVER_ERROR, error),
        }
    }

    async fn handle_channels(&self, request: Request<Body>) -> Response {
        match *request.method() {
            Method::GET => {
                reject_unless_json_accepted(request.headers()).unwrap_or_else(|| self.list())
            }
            Method::POST | Method::PUT => self.join_or_update(request).await,
            ref other => invalid_method(other, "GET, POST, PUT"),
        }
    }

    /// Handles a request for `path`, which should be `<channel>/blocks/<block>`.
    async fn handle_block(&self, method: &Method, headers: &HeaderMap, path: &str) -> Response {
        let is_segment = |text: &str| !text.is_empty() && !text.contains('/');
        let segments = path.split_once("/blocks/");
        let Some((name, id)) = segments.filter(|(name, id)| is_segment(name) && is_segment(id))
        else {
            return not_found();
        };
        if *method != Method::GET {
            return invalid_method(method, "GET");
        }
        // Fabric accepts only JSON here, although it responds with a block.
        if headers.get(header::ACCEPT).is_none_or(|accepted| accepted != BLOCK_MEDIA_TYPE)
            && let Some(rejection) = reject_unless_json_accepted(headers)
        {
            return rejection;
        }
        if let Err(error) = ChannelId::new(name) {
            return invalid_channel_id(error);
        }
        let Some(block) = BlockId::parse(id) else {
            let message =
                format!("invalid block ID: '{id}' not equal <newest|oldest|config|(number)>");
            return error_response(StatusCode::BAD_REQUEST, message);
        };
        match self.participation.fetch(name, block).await {
            Ok(block) => {
                with_no_store(([(header::CONTENT_TYPE, BLOCK_MEDIA_TYPE)], block).into_response())
            }
            Err(error) => error_response(StatusCode::NOT_FOUND, error),
        }
    }

    async fn handle_channel(
        &self,
        method: &Method,
        headers: &HeaderMap,
        name: &str,
        detailed: bool,
    ) -> Response {
        let remove = match *method {
            Method::GET => false,
            Method::DELETE => true,
            ref other => return invalid_method(other, "GET, DELETE"),
        };
        if let Some(rejection) = reject_unless_json_accepted(headers) {
            return rejection;
        }
        if let Err(error) = ChannelId::new(name) {
            return invalid_channel_id(error);
        }
        if remove {
            return match self.participation.remove(name).await {
                Ok(()) => StatusCode::NO_CONTENT.into_response(),
                Err(error) => remove_error_response(&error),
            };
        }
        let Some(info) = self.participation.info(name) else {
            return error_response(StatusCode::NOT_FOUND, "channel does not exist");
        };
        let progress = if detailed { self.participation.progress(name).await } else { None };
        with_no_store(info_response(StatusCode::OK, &info, progress))
    }

    fn list(&self) -> Response {
        let list = self.participation.list();
        let channels: Vec<_> = list.channels.into_iter().map(listed_channel).collect();
        let json = ChannelListResponse {
            system_channel: list.system_channel.map(listed_channel),
            // Send `null` instead of an empty list, because Fabric's tools compare the JSON text.
            channels: Some(channels).filter(|channels| !channels.is_empty()),
        };
        with_no_store(line_response(StatusCode::OK, &json))
    }

    async fn join_or_update(&self, request: Request<Body>) -> Response {
        if let Err(rejection) = form::check_content_type(request.headers()) {
            return error_response(StatusCode::BAD_REQUEST, rejection);
        }
        if let Some(rejection) = reject_unless_json_accepted(request.headers()) {
            return rejection;
        }
        let is_join = request.method() == Method::POST;
        let part = if is_join { form::BLOCK_PART } else { form::UPDATE_PART };
        let file = match form::read_file(request, part, self.max_body_bytes).await {
            Ok(file) => file,
            Err(rejection) => {
                if let Some(suppressed) = self.rejected_forms.admit() {
                    tracing::warn!(target: "orderer.common.channelparticipation",
                        "Rejecting the upload of a {part}: {rejection}{suppressed}");
                }
                return error_response(StatusCode::BAD_REQUEST, rejection);
            }
        };
        if is_join {
            let joined = self.participation.join(file).await;
            joined.map_or_else(|error| join_error_response(&error), created_response)
        } else {
            let updated = self.participation.update(file).await;
            updated.map_or_else(|error| update_error_response(&error), created_response)
        }
    }
}

fn created_response(info: ChannelInfo) -> Response {
    let mut response = info_response(StatusCode::CREATED, &info, None);
    let location = format!("{CHANNELS_PATH}/{}", info.name);
    set_header(&mut response, header::LOCATION, &location);
    response
}

fn info_response(
    status: StatusCode,
    info: &ChannelInfo,
    replication: Option<Progress>,
) -> Response {
    let ListedChannel { name, url } = listed_channel(info.name.clone());
    let json = ChannelInfoResponse {
        name,
        url,
        consensus_relation: info.consensus_relation.to_string(),
        status: info.status.to_string(),
        height: info.height.0,
        replication,
    };
    line_response(status, &json)
}

fn join_error_response(error: &JoinError) -> Response {
    match error {
        JoinError::ChannelExists => method_not_allowed(error, "GET, DELETE"),
        JoinError::SystemChannelExists => method_not_allowed(error, "GET"),
        JoinError::ApplicationChannelsExist => error_response(StatusCode::FORBIDDEN, error),
        JoinError::PendingRemoval => error_response(StatusCode::CONFLICT, error),
        JoinError::RemovalFailed => error_response(StatusCode::INTERNAL_SERVER_ERROR, error),
        JoinError::NotABlock(_) | JoinError::InvalidBlock(_) | JoinError::Failed(_) => {
            error_response(StatusCode::BAD_REQUEST, error)
        }
    }
}

fn update_error_response(error: &UpdateError) -> Response {
    let status = match error {
        UpdateError::Channel(AccessError::ChannelNotExist) => StatusCode::METHOD_NOT_ALLOWED,
        UpdateError::Channel(AccessError::Follower) => StatusCode::FORBIDDEN,
        UpdateError::Channel(AccessError::PendingRemoval) => StatusCode::CONFLICT,
        UpdateError::Channel(AccessError::RemovalFailed) => StatusCode::INTERNAL_SERVER_ERROR,
        _ => StatusCode::BAD_REQUEST,
    };
    error_response(status, error)
}

fn remove_error_response(error: &RemoveError) -> Response {
    match error {
        RemoveError::ChannelNotExist => error_response(StatusCode::NOT_FOUND, error),
        RemoveError::SystemChannelExists => method_not_allowed(error, "GET"),
        RemoveError::PendingRemoval => error_response(StatusCode::CONFLICT, error),
        RemoveError::Failed(_) => error_response(StatusCode::BAD_REQUEST, error),
    }
}

/// Returns a 406 response if the client's `Accept` header excludes JSON, the only format that the
/// API produces.
fn reject_unless_json_accepted(headers: &HeaderMap) -> Option<Response> {
    let accepted = headers
        .get(header::ACCEPT)
        .map(|accepted| String::from_utf8_lossy(accepted.as_bytes()))
        .unwrap_or_default();
    let accepts_json = accepted.is_empty()
        || ["application/json", "application/*", "*/*"]
            .iter()
            .any(|media_type| accepted.contains(media_type));
    let message = "response Content-Type is application/json only";
    (!accepts_json).then(|| error_response(StatusCode::NOT_ACCEPTABLE, message))
}

fn invalid_channel_id(error: impl fmt::Display) -> Response {
    let message = format!("invalid channel ID: {error}");
    error_response(StatusCode::BAD_REQUEST, message)
}

fn invalid_method(method: &Method, allowed: &'static str) -> Response {
    method_not_allowed(format_args!("invalid request method: {method}"), allowed)
}

fn method_not_allowed(error: impl fmt::Display, allowed: &'static str) -> Response {
    let mut response = error_response(StatusCode::METHOD_NOT_ALLOWED, error);
    set_header(&mut response, header::ALLOW, allowed);
    response
}

fn with_no_store(mut response: Response) -> Response {
    set_header(&mut response, header::CACHE_CONTROL, "no-store");
    response
}

/// Builds a redirect response with the same body as Go's `http.Redirect`.
fn redirect(method: &Method, status: StatusCode, location: &str) -> Response {
    let reason = status.canonical_reason().unwrap_or_default();
    let mut response = if method == Method::GET {
        let headers = [(header::CONTENT_TYPE, "text/html; charset=utf-8")];
        let body = format!("<a href=\"{location}\">{reason}</a>.\n\n");
        (status, headers, body).into_response()
    } else {
        status.into_response()
    };
    set_header(&mut response, header::LOCATION, location);
    response
}

/// Sets a response header, or does nothing if `value` is not a valid header value. Channel names
/// are always valid in a header.
fn set_header(response: &mut Response, name: HeaderName, value: &str) {
    if let Ok(value) = HeaderValue::from_str(value) {
        response.headers_mut().insert(name, value);
    }
}

#[cfg(test)]
mod tests;

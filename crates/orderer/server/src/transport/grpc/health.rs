//! The `grpc.health.v1.Health` service.
//!
//! As in Fabric, a service is `SERVING` whenever its port serves. It does not follow `/readyz`,
//! because consenters behind a load balancer must reach each other before they can be ready.
//! `tonic-health`'s own implementation does not limit `Watch` calls, and fails them for an unknown
//! service, where the protocol requires `SERVICE_UNKNOWN`.

use std::sync::Arc;

use futures::{StreamExt as _, stream};
use tokio::sync::Semaphore;
use tonic::{Request, Response, Status};
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_server::{Health, HealthServer, SERVICE_NAME};
use tonic_health::pb::{HealthCheckRequest, HealthCheckResponse};

use super::server::Responses;

/// The maximum number of concurrent `Watch` calls on one port.
const MAX_WATCHES: usize = 32_768;

/// The maximum size of a request, which contains only a service name.
const MAX_REQUEST_BYTES: usize = 1024;

/// Returns the health service of a port that also serves `services`.
pub(crate) fn health_service(services: Vec<&'static str>) -> HealthServer<impl Health> {
    let health = PortHealth { services, watches: Arc::new(Semaphore::new(MAX_WATCHES)) };
    HealthServer::new(health).max_decoding_message_size(MAX_REQUEST_BYTES)
}

struct PortHealth {
    services: Vec<&'static str>,
    watches: Arc<Semaphore>,
}

impl PortHealth {
    fn status(&self, name: &str) -> ServingStatus {
        if name.is_empty() || name == SERVICE_NAME || self.services.contains(&name) {
            ServingStatus::Serving
        } else {
            ServingStatus::ServiceUnknown
        }
    }
}

#[tonic::async_trait]
impl Health for PortHealth {
    type WatchStream = Responses<HealthCheckResponse>;

    async fn check(
        &self,
        request: Request<HealthCheckRequest>,
    ) -> Result<Response<HealthCheckResponse>, Status> {
        match self.status(&request.get_ref().service) {
            ServingStatus::ServiceUnknown => Err(Status::not_found("unknown service")),
            status => Ok(Response::new(HealthCheckResponse { status: status.into() })),
        }
    }

    async fn watch(
        &self,
        request: Request<HealthCheckRequest>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let Ok(permit) = self.watches.clone().try_acquire_owned() else {
            let message = format!("call rejected: the limit of {MAX_WATCHES} watches is reached");
            return Err(Status::resource_exhausted(message));
        };
        let status = self.status(&request.get_ref().service).into();
        let stay_open = stream::once(async move {
            let _permit = permit;
            std::future::pending::<HealthCheckResponse>().await
        });
        let responses = stream::iter([HealthCheckResponse { status }]).chain(stay_open);
        Ok(Response::new(responses.map(Ok).boxed()))
    }
}

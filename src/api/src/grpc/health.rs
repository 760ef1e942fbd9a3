//! `grpc.health.v1.Health`. The name `""` has the status `SERVING` from the start, as in etcd. The
//! name [`PROGRAM`] has it too, so that tools can tell Mainstay from etcd. All other names are
//! unknown.

use std::pin::Pin;

use mainstay_config::PROGRAM;
use mainstay_proto::health::health_check_response::ServingStatus;
use mainstay_proto::health::health_server::Health;
use mainstay_proto::health::{
    HealthCheckRequest, HealthCheckResponse, HealthListRequest, HealthListResponse,
};
use mainstay_runtime::Executor;
use tokio::sync::mpsc;
use tonic::codegen::tokio_stream::Stream;
use tonic::codegen::tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};

use super::{Api, ServedBy};

fn is_known(service: &str) -> bool {
    service.is_empty() || service == PROGRAM
}

#[tonic::async_trait]
impl Health for Api {
    async fn check(
        &self,
        request: Request<HealthCheckRequest>,
    ) -> Result<Response<HealthCheckResponse>, Status> {
        self.admit(&request, ServedBy::Probe).await?;
        if is_known(&request.into_inner().service) {
            Ok(Response::new(HealthCheckResponse { status: ServingStatus::Serving as i32 }))
        } else {
            Err(Status::not_found("unknown service"))
        }
    }

    async fn list(
        &self,
        request: Request<HealthListRequest>,
    ) -> Result<Response<HealthListResponse>, Status> {
        self.admit(&request, ServedBy::Probe).await?;
        let serving = HealthCheckResponse { status: ServingStatus::Serving as i32 };
        Ok(Response::new(HealthListResponse { statuses: [(String::new(), serving)].into() }))
    }

    type WatchStream = Pin<Box<dyn Stream<Item = Result<HealthCheckResponse, Status>> + Send>>;

    async fn watch(
        &self,
        request: Request<HealthCheckRequest>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        self.admit(&request, ServedBy::Probe).await?;
        let known = is_known(&request.into_inner().service);
        let status = if known { ServingStatus::Serving } else { ServingStatus::ServiceUnknown };
        let (updates, stream) = mpsc::channel(1);
        let mut member = self.handle.watch_status();
        self.handle.runtime().spawn(Executor::Serve, "health watch", async move {
            if updates.send(Ok(HealthCheckResponse { status: status as i32 })).await.is_err() {
                return;
            }
            // The stream stays open without further messages until the client goes or the member
            // stops.
            loop {
                tokio::select! {
                    biased;
                    () = updates.closed() => return,
                    changed = member.changed() => {
                        if changed.is_err() || member.borrow().is_ending() {
                            return;
                        }
                    }
                }
            }
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(stream))))
    }
}

//! `mainstay.admin.Memory`: the names of the clients that use the most memory.

use mainstay_proto::admin::memory_server::Memory;
use mainstay_proto::admin::{ClientMemory, HeaviestClientsRequest, HeaviestClientsResponse};
use tonic::{Request, Response, Status};

use super::{Api, ServedBy};

const CLIENTS_MAX: usize = 5;

#[tonic::async_trait]
impl Memory for Api {
    async fn heaviest_clients(
        &self,
        request: Request<HeaviestClientsRequest>,
    ) -> Result<Response<HeaviestClientsResponse>, Status> {
        let caller = self.admit(&request, ServedBy::Anyone).await?;
        let heaviest = self.admin(&caller).await?.heaviest_clients().into_iter().take(CLIENTS_MAX);
        let clients = heaviest
            .map(|(name, bytes)| ClientMemory { client: name.to_string(), bytes: bytes as u64 });
        Ok(Response::new(HeaviestClientsResponse { clients: clients.collect() }))
    }
}

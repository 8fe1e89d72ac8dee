//! The level service: reports and sets which etcd version can open the cluster's data.

use std::sync::Arc;

use proto::holdfastpb::{GetLevelRequest, LevelResponse, MemberLevel, SetLevelRequest, level_server};
use state_machine::version_numbers;
use tonic::{Request, Response, Status, async_trait};

use crate::handle::local_member::LocalMember;
use crate::tasks::cluster_version::{self, ServerVersion};

pub(super) struct LevelService {
    pub(super) member: Arc<LocalMember>,
}

impl LevelService {
    async fn response(&self) -> Response<LevelResponse> {
        let versions = cluster_version::server_versions(&self.member).await;
        let state = self.member.state();
        let level = state.members.version_numbers();
        Response::new(LevelResponse {
            header: self.member.header_of(&state),
            level: level.map_or_else(String::new, |(major, minor)| format!("{major}.{minor}")),
            members: versions.into_iter().map(to_wire).collect(),
        })
    }
}

fn to_wire(server: ServerVersion) -> MemberLevel {
    MemberLevel {
        id: server.member.id.0,
        name: server.member.name,
        version: server.etcd.unwrap_or_default(),
        holdfast: server.is_holdfast,
    }
}

#[async_trait]
impl level_server::Level for LevelService {
    async fn get(&self, request: Request<GetLevelRequest>) -> Result<Response<LevelResponse>, Status> {
        let caller = self.member.caller(&request)?;
        let state = self.member.linearizable_state().await?;
        caller.require_user(&state)?;
        Ok(self.response().await)
    }

    async fn set(&self, request: Request<SetLevelRequest>) -> Result<Response<LevelResponse>, Status> {
        let caller = self.member.caller(&request)?;
        caller.require_root(&self.member.state())?;
        let text = request.into_inner().level;
        let level = version_numbers(&text).ok_or_else(|| {
            Status::invalid_argument(format!("{text:?} is not a level; expected a version such as 3.7"))
        })?;
        cluster_version::set_level(&self.member, level).await?;
        Ok(self.response().await)
    }
}

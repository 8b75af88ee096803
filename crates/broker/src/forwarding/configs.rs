//! A broker decides some resources of an AlterConfigs request itself. Their results are merged into the controller's response.

use protocol::api::ApiKey;
use protocol::error::ErrorCode;
use protocol::header::decode_response;
use protocol::messages::*;

use crate::gateway::{Reply, ReplyTo};

pub(crate) type ConfigResult = Result<(), (ErrorCode, String)>;
/// The resources that the broker has decided: each with its index in the request, its type, its name and its result.
pub(crate) type LocalResults = Vec<(usize, i8, String, ConfigResult)>;

/// `answer` is the controller's response without its length, or `None` if the controller was not asked.
pub(crate) fn respond_to_alter_configs(reply: ReplyTo, local: LocalResults, answer: Option<&[u8]>) -> Reply {
    macro_rules! merge {
        ($request:ty, $response:ty, $module:ident) => {{
            let answered = answer.map(|frame| decode_response::<$request>(frame, reply.version)).transpose();
            let mut response: $response = match answered {
                Ok(answered) => answered.map(|(_, response)| response).unwrap_or_default(),
                Err(error) => return Reply::Close(format!("the controller's response: {error}")),
            };
            for (at, resource_type, name, outcome) in local {
                let error = outcome.err();
                let resource = $module::AlterConfigsResourceResponse {
                    error_code: error.as_ref().map_or(ErrorCode::None, |(code, _)| *code).into(),
                    error_message: error.map(|(_, why)| why.into()),
                    resource_type,
                    resource_name: name.into(),
                    ..Default::default()
                };
                response.responses.insert(at.min(response.responses.len()), resource);
            }
            reply.respond(&response)
        }};
    }
    match reply.key {
        ApiKey::AlterConfigs => {
            merge!(AlterConfigsRequest<'_>, AlterConfigsResponse<'_>, alter_configs_response)
        }
        _ => merge!(
            IncrementalAlterConfigsRequest<'_>,
            IncrementalAlterConfigsResponse<'_>,
            incremental_alter_configs_response
        ),
    }
}

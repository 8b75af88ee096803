//! DescribeLogDirs (KIP-113, KIP-827): what lies in which directory of this broker, and how full it is.

use protocol::messages::{DescribeLogDirsRequest, DescribeLogDirsResponse};

use super::{Call, Handled};
use crate::replicas::Replicas;

pub(crate) fn handle(call: &Call<'_>, body: &[u8], replicas: &Replicas) -> Handled {
    let request: DescribeLogDirsRequest<'_> = call.decode(body)?;
    let wanted = |topic: &str, partition: i32| match &request.topics {
        None => true,
        Some(topics) => topics.iter().any(|t| t.topic == topic && t.partitions.contains(&partition)),
    };
    let tells_cordons = call.world.image.metadata_version().has_cordoned_directories();
    let results = replicas.describe_dirs(&wanted, tells_cordons, call.world.config);
    Ok(call.respond(&DescribeLogDirsResponse { results, ..Default::default() }))
}

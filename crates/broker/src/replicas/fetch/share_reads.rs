//! The steps of a fetch's read, for the share partitions, which choose the records themselves.

use locks::ReadGuard;
use metadata::MetadataImage;
use protocol::PartitionKey;
use protocol::error::ErrorCode;
use protocol::wire::Records;
use replication::{Partition, ReadRequest, ReadResult, Reader, RecordSource};
use storage::ReadPlan;

use super::reading;
use crate::effect::Region;
use crate::replicas::{Replicas, World};

impl Replicas {
    /// Returns a partition that this broker leads and serves, or the error for its reader.
    pub fn leader_for_reads(
        &self,
        key: PartitionKey,
        image: &MetadataImage,
    ) -> Result<ReadGuard<'_, Partition>, ErrorCode> {
        let partition = self.get(key).ok_or_else(|| self.missing(key, true, image))?;
        let is_served = self.is_published && partition.is_leader();
        if is_served { Ok(partition) } else { Err(ErrorCode::NotLeaderOrFollower) }
    }

    /// Returns `None` if a worker has to read the records first.
    pub fn read_if_hot(
        &mut self,
        key: PartitionKey,
        request: &ReadRequest,
        world: &World<'_>,
    ) -> Result<Option<ReadResult>, ErrorCode> {
        let reader = Reader::Consumer { from_any_replica: false };
        let Some(partition) = self.get_mut(key).filter(|partition| !partition.is_cold(request, reader, world.now))
        else {
            return Ok(None);
        };
        let read = partition.read(request, reader, RecordSource::Log);
        read.map(Some).map_err(|failure| self.on_read_failure(key, failure))
    }

    /// Copies a short range, and adds a long one to `regions`.
    pub fn records_of(
        &self,
        key: PartitionKey,
        plan: ReadPlan,
        regions: &mut Vec<Region>,
    ) -> Result<Records<'static>, ErrorCode> {
        reading::records_of(plan, regions).map_err(|error| self.on_unreadable_file(key, error))
    }
}

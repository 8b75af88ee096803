//! Tracks whether this broker serves its partitions.

use protocol::error::ErrorCode;

#[derive(Clone, Copy, Default)]
pub(super) struct ServiceState {
    is_published: bool,
    was_published: bool,
    has_failed: bool,
}

impl ServiceState {
    /// The metadata has been published, and this broker serves its partitions.
    #[inline]
    pub fn is_published(&self) -> bool {
        self.is_published
    }

    /// Unlike [`ServiceState::is_published`], this stays true during shutdown.
    pub fn was_published(&self) -> bool {
        self.was_published
    }

    /// Before the first publication this broker cannot know what exists, so the client should try another one.
    pub fn unknown_partition_error(&self) -> ErrorCode {
        if self.is_published { ErrorCode::UnknownTopicOrPartition } else { ErrorCode::NotLeaderOrFollower }
    }

    /// The node is stopping because of a failure.
    pub fn has_failed(&self) -> bool {
        self.has_failed
    }

    pub fn begin(&mut self) {
        (self.is_published, self.was_published) = (true, true);
    }

    pub fn end(&mut self) {
        self.is_published = false;
    }

    pub fn set_failed(&mut self) {
        self.has_failed = true;
    }
}

//! A group of any kind. It dereferences to [`GroupKind`] for the operations that all kinds share.

use std::ops::{Deref, DerefMut};

use protocol::time::Now;

use crate::classic::ClassicGroup;
use crate::cluster::ClusterView;
use crate::consumer::ConsumerGroup;
use crate::context::Context;
use crate::footprint::allocated;
use crate::kind::GroupKind;
use crate::share::ShareGroup;
use crate::streams::StreamsGroup;

pub(crate) enum Group {
    Classic(Box<ClassicGroup>),
    Consumer(Box<ConsumerGroup>),
    Share(Box<ShareGroup>),
    Streams(Box<StreamsGroup>),
}

impl Group {
    /// Handles the deadlines that have passed. This is not part of [`GroupKind`] because it can change the kind.
    pub fn on_timer(&mut self, cluster: &dyn ClusterView, cx: &mut Context, now: Now) {
        match self {
            Self::Classic(group) => group.on_timer(cx, now),
            Self::Share(group) => group.on_timer(cluster, cx, now),
            Self::Streams(group) => group.on_timer(cx, now),
            Self::Consumer(group) => group.on_timer(cluster, cx, now),
        }
        self.maybe_downgrade(cluster, cx, now);
    }

    /// An estimate of the group's memory, without its offsets.
    pub fn bytes(&self) -> usize {
        allocated(size_of_val(&**self)) + (**self).bytes()
    }

    /// Called when members may have left, or a classic member has got its assignment.
    pub fn maybe_downgrade(&mut self, cluster: &dyn ClusterView, cx: &mut Context, now: Now) {
        if let Self::Consumer(group) = self
            && let Some(classic) = group.maybe_downgrade(cluster, cx, now)
        {
            *self = Self::Classic(Box::new(classic));
        }
    }
}

impl Deref for Group {
    type Target = dyn GroupKind;

    fn deref(&self) -> &Self::Target {
        match self {
            Self::Streams(group) => &**group,
            Self::Classic(group) => &**group,
            Self::Consumer(group) => &**group,
            Self::Share(group) => &**group,
        }
    }
}

impl DerefMut for Group {
    fn deref_mut(&mut self) -> &mut Self::Target {
        match self {
            Self::Streams(group) => &mut **group,
            Self::Classic(group) => &mut **group,
            Self::Consumer(group) => &mut **group,
            Self::Share(group) => &mut **group,
        }
    }
}

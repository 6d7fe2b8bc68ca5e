//! Lets a tree copy see the stores to mappings, and pause further ones.

use std::sync::Arc;

use fs_core::fs::tree_copy::Mappings;
use fs_core::types::addr::InodeNo;
use fuse::FuseNodeId;
use futures_util::future::BoxFuture;

use super::{ALL, PageInvalidation};
use crate::coherence::cache::KernelCache;

pub(crate) struct KernelMappings(pub Arc<KernelCache>);

impl Mappings for KernelMappings {
    fn write_back<'a>(
        &'a self,
        is_selected: &'a (dyn Fn(InodeNo) -> bool + Sync),
        pause: BoxFuture<'static, ()>,
    ) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            let cache = &self.0;
            let mut nodes = cache.mappable_files();
            nodes.retain(|node| InodeNo::new(node.0).is_some_and(is_selected));
            // A store needs a page, and an invalidation parks the READ of that.
            let begin = |node: &FuseNodeId| cache.begin_invalidation(*node, ALL, true);
            let parking: Vec<PageInvalidation> = nodes.iter().map(begin).collect();
            cache.clock.spawn(async move {
                pause.await;
                drop(parking);
            });
            cache.write_back_files(nodes).await;
        })
    }
}

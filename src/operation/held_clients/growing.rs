//! A list that grows while calls still refer to its items.

use std::sync::OnceLock;

#[derive(Debug)]
pub(super) struct Growing<T>(OnceLock<Box<(Vec<T>, Self)>>);

impl<T> Growing<T> {
    pub(super) fn new() -> Self {
        Self(OnceLock::new())
    }

    pub(super) fn extend(&self, items: Vec<T>) {
        if let Err(refused) = self.0.set(Box::new((items, Self::new())))
            && let Some(first) = self.0.get()
        {
            first.1.extend(refused.0);
        }
    }

    pub(super) fn iter(&self) -> std::vec::IntoIter<&T> {
        let batches = std::iter::successors(self.0.get(), |batch| batch.1.0.get());
        Vec::from_iter(batches.flat_map(|batch| &batch.0)).into_iter()
    }
}

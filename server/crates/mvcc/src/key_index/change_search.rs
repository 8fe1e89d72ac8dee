//! Finds the next changes of key ranges in the index, without reading a record.
//!
//! The index is ordered by key, so the search visits every changed key of the ranges, and keeps the earliest changes.

use std::ops::ControlFlow::{self, Break, Continue};

use super::{Bounds, KeyIndex, Node};
use crate::history::{KeyChange, KeyHistory};
use crate::range::KeyRange;
use crate::revision::ChangePosition;

/// The cost of entering a node, compared with the visit of one of its entries.
const NODE_COST: usize = 4;

/// The result of [`View::find_changes`](crate::View::find_changes).
#[derive(Debug)]
pub struct FoundChanges {
    /// The positions of the changes, in order.
    pub positions: Vec<ChangePosition>,
    /// `positions` has all requested changes before this position, and no others.
    pub end: ChangePosition,
}

impl KeyIndex {
    /// See [`View::find_changes`](crate::View::find_changes). Changes from `end` on are ignored.
    pub(crate) fn find_changes<'k>(
        &self,
        ranges: impl Iterator<Item = (&'k KeyRange, ChangePosition)>,
        end: ChangePosition,
        changes_max: usize,
        budget: usize,
    ) -> Option<FoundChanges> {
        let positions = Vec::new();
        let mut search = ChangeSearch {
            found: FoundChanges { positions, end },
            changes_max,
            budget,
        };
        for (keys, from) in ranges {
            let searched = search.visit_node(&self.root, Bounds::from_range(keys), from);
            searched.continue_value()?;
        }
        search.keep_earliest();
        Some(search.found)
    }
}

struct ChangeSearch {
    /// At most twice `changes_max` positions, which are in no order until the search ends.
    found: FoundChanges,
    changes_max: usize,
    /// The number of entries that may still be visited. The methods break when it is used up.
    budget: usize,
}

impl ChangeSearch {
    fn visit_node(&mut self, node: &Node, bounds: Bounds<'_>, from: ChangePosition) -> ControlFlow<()> {
        match node {
            Node::Inner(inner) => {
                let (first, last) = bounds.children(&inner.bounds);
                self.charge(NODE_COST + last - first)?;
                (first..=last)
                    .filter(|at| inner.children[*at].summary.newest >= from.revision)
                    .try_for_each(|at| {
                        self.visit_node(&inner.children[at].node, bounds.for_child(at, first, last), from)
                    })
            }
            Node::Leaf(leaf) => {
                let (first, end) = bounds.leaf_range(&leaf.keys);
                self.charge(NODE_COST + end - first)?;
                leaf.histories[first..end]
                    .iter()
                    .filter(|history| history.newest().position() >= from)
                    .try_for_each(|history| self.visit_key(history, from))
            }
        }
    }

    fn visit_key(&mut self, history: &KeyHistory, from: ChangePosition) -> ControlFlow<()> {
        let mut runs = Vec::new();
        for run in history.older_runs() {
            self.charge(NODE_COST)?;
            let start = run.partition_point(|change| change.position() < from);
            if start < run.len() {
                runs.push(&run[start..]);
            }
            if start > 0 {
                break;
            }
        }

        // The earliest changes come first, so that `end` falls soon and excludes the rest of a long history.
        let changes = runs.into_iter().rev().flatten().copied().chain([history.newest()]);
        for position in changes.map(KeyChange::position) {
            if position >= self.found.end {
                break;
            }
            self.charge(1)?;
            self.found.positions.push(position);
            if self.found.positions.len() >= 2 * self.changes_max {
                self.keep_earliest();
            }
        }
        Continue(())
    }

    fn keep_earliest(&mut self) {
        let FoundChanges { positions, end } = &mut self.found;
        positions.sort_unstable();
        // Ranges may overlap.
        positions.dedup();
        if let Some(first_dropped) = positions.get(self.changes_max) {
            *end = *first_dropped;
            positions.truncate(self.changes_max);
        }
    }

    fn charge(&mut self, cost: usize) -> ControlFlow<()> {
        let Some(rest) = self.budget.checked_sub(cost) else {
            return Break(());
        };
        self.budget = rest;
        Continue(())
    }
}

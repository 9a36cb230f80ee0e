//! What clients, data nodes, the leader and an administrator do in a random history.

use super::history::{History, KEYS, NODES, Put};
use crate::{
    bench::{SPACE, evict_leased, key},
    durable::fixture::page,
};
use quarry_meta_state::{
    directory::{Labels, Standing},
    shard::{
        Committed,
        durable::{InventoryStep, OrphanDecision, Report, Terms},
    },
};
use quarry_wire::{ids::NodeId, page::Page, units::millis};
use std::time::Duration;

impl History {
    /// Takes one random step; `None` if that step is not possible now.
    pub(super) fn step(&mut self) -> Option<()> {
        let (node, name) = (self.one_of(&NODES), self.one_of(&KEYS));
        let is_up = self.cluster.shard.journal_incarnation(NodeId(node)).is_some();
        match self.below(100) {
            0..8 => self.write()?,
            8..30 => self.publish()?,
            30..32 => {
                self.cluster.delete(name).ok()?;
                self.set_current(&key(name), None);
            }
            32..35 => self.transfers.push(self.cluster.begin_load(name).or_else(|| self.cluster.begin_move(name))?),
            35..39 => _ = self.transfers.pop().map(|(grant, entry)| self.cluster.commit(&grant, entry)),
            39 => {
                let victims = vec![self.cluster.shard.place_of(SPACE, &key(name))?.grant];
                self.cluster.apply(evict_leased(victims));
            }
            40 => {
                let request = self.cluster.pin_request(1, &KEYS, 5_000);
                self.cluster.pin_as(request).ok()?;
            }
            41..45 => {
                let ms = self.one_of(&[1, 500, 3_000, 3_000, 130_000]);
                self.cluster.wait(ms);
            }
            45..50 => self.repair(),
            50..52 => _ = self.cluster.send(self.delayed.pop()?),
            52 => self.back_up_or_restore(),
            53..55 => self.decide_orphan(OrphanDecision::Adopt)?,
            55 => self.decide_orphan(OrphanDecision::Discard)?,
            56 => self.cluster.evacuate(node),
            57..60 => self.cluster.set_standing(node, Standing::Serving, Labels::default()),
            60 => self.cluster.kill(node),
            61..63 => self.restart(node),
            63 => {
                self.destroy_page(node);
                self.restart(node);
            }
            64..70 if !is_up => self.restart(node),
            _ if !is_up => {}
            64..66 => self.destroy_page(node).map(|page| self.cluster.drop_page(node, &page))?,
            66..72 => self.obey(node),
            72..79 => self.any_page(node).map(|page| _ = self.cluster.offer(node, &page))?,
            79..81 => {
                let offered = self.journal(node).pages.values().cloned().collect();
                self.delayed.push(Report { offered, ..self.cluster.report(node) });
            }
            _ => self.continue_inventory(node),
        }
        Some(())
    }

    /// May change the leader. A node then names its position, or an earlier one in a delayed report, and may store the
    /// next.
    pub(super) fn exchange_position(&mut self) {
        if self.below(10) == 0 {
            self.term += 1;
            self.cluster.elect(self.term);
        }
        let (node, age, is_reply_lost) = (self.one_of(&NODES), self.one_of(&[0, 0, 0, 1, 3]), self.below(4) == 0);
        let journal = self.journals.get_mut(&node).unwrap();
        if let Some(held) = journal.positions.iter().nth_back(age) {
            self.cluster.testify(held, &journal.pages.values().collect::<Vec<_>>());
        }
        let next = self.cluster.receive(node, journal.positions.last());
        if age == 0 && !is_reply_lost {
            journal.positions.extend(next);
        }
    }

    /// Takes a grant and journals up to three pages on most of its holders.
    fn write(&mut self) -> Option<()> {
        let terms = Terms {
            copies: self.one_of(&[None, None, Some(1), Some(3), Some(3)]),
            hold: self.one_of(&[None, None, None, Some(Duration::from_secs(5))]),
            bulk: self.below(2) == 0,
        };
        let grant = self.cluster.grant_on(&NODES, 3, terms).ok()?;
        let fill = self.one_of(&[1, 2, 3]).min(grant.slots.0);
        for slot in 0..fill {
            self.clock += 1;
            let page = page(&grant, slot, self.one_of(&KEYS), self.clock);
            let holders = grant.holders.iter().map(|holder| holder.region.node.0);
            let mut attesting = Vec::new();
            for node in holders {
                if self.below(12) > 0 {
                    attesting.push(node);
                }
            }
            for node in &attesting {
                self.journal(*node).pages.insert(page.name.clone(), page.clone());
            }
            self.puts.push(Put { grant: grant.clone(), terms, page, attesting });
        }
        if self.below(2) != 0 {
            return None;
        }
        self.cluster.seal(&grant, fill);
        Some(())
    }

    /// Publishes most attestations of a recent put, possibly not for the first time.
    fn publish(&mut self) -> Option<()> {
        let age = self.one_of(&[0, 0, 0, 1, 1, 2, 3, 9]);
        let Put { grant, terms, page, mut attesting } = self.puts.iter().nth_back(age)?.clone();
        attesting.retain(|_| self.below(8) > 0);
        let outcome = self.cluster.attest(&grant, &page, &attesting);
        if outcome == Ok(Committed::Applied) && self.applied.insert(page.name.clone()) {
            let hold_end = terms.hold.map(|hold| self.cluster.at + millis(hold));
            self.set_current(&page.name.key, Some((page.name.version, hold_end)));
            self.promised.insert(page.name.version, grant.least.into());
        }
        Some(())
    }

    /// Journals the planned copies. Their targets offer them later.
    pub(super) fn repair(&mut self) {
        for repair in self.cluster.shard.plan_repairs(&self.cluster.repair_limits()) {
            let copy = self.cluster.renamed(&self.journals[&repair.source.0].pages[&repair.page.name]);
            self.journal(repair.target.0).pages.insert(copy.name.clone(), copy);
        }
    }

    pub(super) fn restart(&mut self, node: u64) {
        self.cluster.restart(node);
        self.journal(node).inventory = None;
    }

    pub(super) fn obey(&mut self, node: u64) {
        for name in self.cluster.obey(node) {
            self.journal(node).pages.remove(&name);
        }
    }

    /// Begins an inventory, or offers its next few pages.
    fn continue_inventory(&mut self, node: u64) {
        let journal = self.journals.get_mut(&node).unwrap();
        let Some(left) = &mut journal.inventory else {
            self.cluster.inventory_step(node, InventoryStep::Begin);
            journal.inventory = Some(journal.pages.keys().cloned().collect());
            return;
        };
        let offered = left.drain(..left.len().min(5)).filter_map(|name| journal.pages.get(&name).cloned()).collect();
        let inventory = journal.inventory.take_if(|left| left.is_empty()).map(|_| InventoryStep::End);
        let report = Report { offered, inventory, ..self.cluster.report(node) };
        self.cluster.send(report).unwrap();
    }

    fn any_page(&mut self, node: u64) -> Option<Page> {
        let position = self.below(self.journals[&node].pages.len().max(1));
        self.journal(node).pages.values().nth(position).cloned()
    }

    fn destroy_page(&mut self, node: u64) -> Option<Page> {
        let name = self.any_page(node)?.name;
        *self.destroyed.entry(name.version).or_default() += 1;
        self.journal(node).pages.remove(&name)
    }

    fn back_up_or_restore(&mut self) {
        let Some((bytes, current)) = self.backup.take() else {
            self.backup = Some((self.cluster.shard.encode(), self.current.clone()));
            return;
        };
        self.cluster.restore(&bytes);
        self.current = current;
        self.journals.values_mut().for_each(|journal| journal.inventory = None);
    }

    pub(super) fn decide_orphan(&mut self, decision: OrphanDecision) -> Option<()> {
        let id = self.cluster.shard.orphans(None).last()?.id;
        self.cluster.decide(decision, id.clone()).ok()?;
        match decision {
            OrphanDecision::Adopt => self.set_current(&id.key, Some((id.version, None))),
            OrphanDecision::Discard => _ = self.promised.remove(&id.version),
        }
        Some(())
    }
}

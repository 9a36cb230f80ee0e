//! Restores the missing copies of durable values and their spread over hosts and zones, and evens out the journals.
//!
//! | module | responsibility |
//! | --- | --- |
//! | `planner` | the task that scans a shard and starts the jobs |
//! | `grace` | how long repair waits for an absent holder |
//! | `schedule` | the order of the jobs, and their limits |
//! | `job` | the grant and the call of one job |
//! | `balance` | measuring how full the journals are |
//! | `faulty` | reporting holders whose copies must stop counting |
//! | `alarms` | logging lost and expired values |

mod alarms;
mod balance;
mod faulty;
mod grace;
mod job;
mod planner;
mod schedule;

pub(crate) use planner::{RepairPlanner, is_possible, outlook, separation_outlook};

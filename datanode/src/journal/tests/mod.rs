//! Tests of the journal as a whole.

mod blocks;
mod crashes;
mod damage;
mod encryption;
mod folder;
mod rewriting;
mod rig;
mod slowness;
mod space;

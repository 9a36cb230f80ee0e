//! Tests of the journal as a whole.

mod crashes;
mod damage;
mod folder;
mod rig;
mod space;

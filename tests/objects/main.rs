//! Objects on real processes, with a folder, Azurite and moto as origins (*Create-once*, *Whole or absent*, *Deleted
//! stays deleted*, *Pinned until uploaded*, *One version per read*).

mod batches;
mod clocks;
mod crashes;
mod damage;
mod deletes;
mod digests;
mod encryption;
mod keys;
mod life;
mod listings;
mod markers;
mod marks;
mod multipart;
mod namespaces;
mod origins;
mod outages;
mod overload;
mod overwrites;
mod passing_errors;
mod proxy;
mod queued_reads;
mod reads;
mod rig;
mod site;
mod small;
mod space;
mod staging;
mod store;
mod uploads;
mod writes;

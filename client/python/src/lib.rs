//! `quarry_store._native`: the Rust client as a Python module. The package `quarry_store` wraps it in the public API.
//!
//! Every operation returns a `Call`, which Python either waits for or submits to a `Queue`. Only Python's own threads
//! take the GIL, so a busy or exiting interpreter cannot stall a transfer.
//!
//! | layer | modules |
//! | --- | --- |
//! | operations | `client`, `namespace`, `pin`, `objects`, `weights`, and `blocks` for inference engines |
//! | execution | `connection`, `call`, `queue`, `process` |
//! | data | `memory`, `loans`, `value`, `arguments`, `block_keys`, `failure` |
//! | observation | `logs`, `stats` |
#![expect(unsafe_code, reason = "the module shares memory with Python")]

mod arguments;
mod block_keys;
mod blocks;
mod call;
mod client;
mod connection;
mod failure;
mod given;
mod loans;
mod logs;
mod memory;
mod namespace;
mod namespace_change;
mod objects;
mod pin;
mod process;
mod queue;
mod stats;
mod value;
mod weights;

#[pyo3::pymodule]
mod _native {
    #[pymodule_export]
    use crate::{
        block_keys::BlockKey,
        blocks::{Blocks, open_blocks},
        call::Call,
        client::{Client, connect},
        logs::open_log,
        memory::{RawMemory, SharedMemory},
        namespace::Namespace,
        objects::{Multipart, Objects, Reader, Rules, Run, RunWatch, Save, Writer},
        pin::Pin,
        queue::Queue,
        value::Value,
        weights::{Hold, Plan, Reporter, Weights},
    };

    #[pymodule_export]
    const PAGE_BYTES: u64 = quarry_client::PAGE_PAYLOAD_BYTES;

    #[pymodule_export]
    const VERSION: &str = env!("CARGO_PKG_VERSION");
}

//! Saves a large object piece by piece, waits for its upload, and reads back a range and then all of it.
//!
//! Start `quarry up`, export the `QUARRY_CLUSTER` that it prints, and run
//! `cargo run -p quarry-client --example large_object`.

use futures::TryStreamExt as _;
use quarry_client::{Client, Cluster, NamespaceError, ObjectError, ObjectsSpec};
use std::{env, error::Error, io, time::Duration};

const NAMESPACE: &str = "example-objects";
const KEY: &str = "step-100/model.bin";

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let file = env::var_os("QUARRY_CLUSTER").ok_or("set QUARRY_CLUSTER to a cluster file")?;
    let client = Client::builder(Cluster::from_file(file)?).connect().await?;
    run(&client, &mut io::stdout()).await?;
    Ok(client.close().await?)
}

pub(crate) async fn run(client: &Client, output: &mut impl io::Write) -> Result<(), Box<dyn Error>> {
    // The origin could also be s3://BUCKET/PREFIX. `overwrite` lets a second run replace the object.
    let spec = ObjectsSpec::new(NAMESPACE).origin("folder://example-objects".parse()?).overwrite(true);
    let objects = match client.create_objects(spec).await {
        Err(ObjectError::Namespace(NamespaceError::Exists { .. })) => client.objects(NAMESPACE).await?,
        created => created?,
    };

    // The object appears whole when the writer finishes.
    let mut writer = objects.create(KEY).await?;
    for layer in 0..24_u8 {
        writer.write(&vec![layer; 1 << 20]).await?;
    }
    let stat = writer.finish().await?;

    // The object is now on the disks of two nodes, and its upload continues in the background.
    for result in objects.persist(&[stat.key], Duration::from_secs(600)).await {
        writeln!(output, "{} is uploaded", result?.key)?;
    }

    // All reads of an open object see the same version.
    let object = objects.open(KEY).await?.ok_or("the object was deleted")?;
    let start: u64 = 17 << 20;
    let bytes = object.read(start..start + 2).await?;
    writeln!(output, "layer 17 begins with {:?}", &bytes[..])?;

    // A stream needs little memory, whatever the size of the object.
    let mut chunks = object.stream(0..u64::MAX);
    let mut length = 0;
    while let Some(chunk) = chunks.try_next().await? {
        length += chunk.len();
    }
    writeln!(output, "read {length} bytes")?;
    Ok(())
}

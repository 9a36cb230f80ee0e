//! The programs in `client/examples`. Each runs twice, because a user's second run finds what the first one left.
//!
//! They are included as modules, which saves linking three more programs.

#[expect(dead_code, reason = "only the program calls its main")]
#[path = "../../client/examples/counter.rs"]
mod counter;
#[expect(dead_code, reason = "only the program calls its main")]
#[path = "../../client/examples/large_object.rs"]
mod large_object;
#[expect(dead_code, reason = "only the program calls its main")]
#[path = "../../client/examples/share_blocks.rs"]
mod share_blocks;

use quarry_tests::shared;

#[tokio::test]
async fn the_counter_hands_out_each_number_once() {
    let cluster = shared().await;
    let client = cluster.patient_client().await;
    for expected in ["run numbers: [1, 2, 3, 4]\n", "run numbers: [5, 6, 7, 8]\n"] {
        let mut output = Vec::new();
        counter::run(&client, &mut output).await.unwrap();
        assert_eq!(String::from_utf8(output).unwrap(), expected);
    }
}

#[tokio::test]
async fn the_large_object_is_uploaded_and_read_back() {
    let cluster = shared().await;
    let client = cluster.patient_client().await;
    for _ in 0..2 {
        let mut output = Vec::new();
        large_object::run(&client, &mut output).await.unwrap();
        let expected = "step-100/model.bin is uploaded\nlayer 17 begins with [17, 17]\nread 25165824 bytes\n";
        assert_eq!(String::from_utf8(output).unwrap(), expected);
    }
}

#[tokio::test]
async fn the_second_engine_loads_the_shared_prefix() {
    let cluster = shared().await;
    for _ in 0..2 {
        let mut output = Vec::new();
        share_blocks::store(&cluster.cluster_file(), &mut output).await.unwrap();
        share_blocks::load(&cluster.cluster_file(), &mut output).await.unwrap();
        assert_eq!(String::from_utf8(output).unwrap(), "stored 4 blocks\nloaded 3 of 4 blocks\n");
    }
}

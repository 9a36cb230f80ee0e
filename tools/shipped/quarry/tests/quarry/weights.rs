//! `quarry weights import` against a cluster. Its unit tests have the single rules.

use crate::{code, text, values::Fixture};
use serde_json::{Map, Value, json};

const INDEX: &str = "model.safetensors.index.json";

/// A safetensors file whose tensors each have the one element `value`.
fn safetensors(names: &[&str], value: f32) -> Vec<u8> {
    let entry = |place: usize| json!({ "dtype": "F32", "shape": [1], "data_offsets": [4 * place, 4 * place + 4] });
    let header = Map::from_iter(names.iter().enumerate().map(|(place, name)| ((*name).to_owned(), entry(place))));
    let header = serde_json::to_vec(&header).unwrap();
    [&(header.len() as u64).to_le_bytes()[..], &header, &value.to_le_bytes().repeat(names.len())].concat()
}

fn index(weight_map: &Value) -> Vec<u8> {
    json!({ "weight_map": weight_map }).to_string().into_bytes()
}

#[tokio::test]
async fn an_import_publishes_a_whole_model_and_no_accident() {
    let fixture = Fixture::with_region("64MiB").await;
    fixture.done("namespace create models --class memory --copies 1 --quota 32MiB");
    let line =
        |source: &str, options: &str| format!("weights import {} quarry://models/m{options}", fixture.path(source));
    let import = |source: &str, options: &str| text(&fixture.done(&line(source, options)));
    let refused = |source: &str, options: &str, cause: &str| {
        let output = fixture.on(&line(source, options));
        let said = text(&output.stderr);
        assert!(code(&output) > 0 && said.contains(cause), "{source}: {said}");
        assert!(said.len() < 3000 && !said.contains('\x1b'), "{source}: {said}");
    };

    fixture.file("base/one.safetensors", &safetensors(&["a"], 1.0));
    fixture.file("base/consolidated.safetensors", &safetensors(&["native"], 1.0));
    for (second, cause) in [
        ("two.safetensors".to_owned(), "two.safetensors"),
        ("one.safetensors".to_owned(), r#"lacks the tensor "b""#),
        ("../two.safetensors".to_owned(), "outside its folder"),
        ("\x1b[2J".repeat(10_000), r"\u{1b}[2J"),
    ] {
        fixture.file(&format!("base/{INDEX}"), &index(&json!({ "a": "one.safetensors", "b": second })));
        refused("base", "", cause);
    }
    std::os::unix::fs::symlink("/dev/null", fixture.path("device")).unwrap();
    refused("device", "", "not a regular file");
    fixture.file("nan", &safetensors(&["a", "b"], f32::NAN));
    refused("nan", "", "NaN");
    fixture.file("empty", &safetensors(&[], 0.0));
    refused("empty", "", "no tensors");

    fixture.file("base/two.safetensors", &safetensors(&["b"], 1.0));
    fixture.file(&format!("base/{INDEX}"), &index(&json!({ "a": "one.safetensors", "b": "two.safetensors" })));
    assert!(import("base", "").starts_with("published 0-"));
    assert!(import("base", "").starts_with("already imported as 0-"));

    fixture.file("trained/config.json", br#"{"limit": Infinity, "transformers_weights": "best.safetensors"}"#);
    fixture.file("trained/best.safetensors", &safetensors(&["a", "b"], 2.0));
    fixture.file("trained/model.safetensors", &safetensors(&["a"], 2.0));
    refused("trained", "", "--force");
    refused("trained/model.safetensors", " --step 5", r#""b" is absent"#);
    refused("nan", " --step 5", "NaN");
    assert!(import("trained", " --step 5").starts_with("published 5-"));
    assert!(import("nan", " --force").starts_with("published 6-"));

    fixture.done("weights rm quarry://models/m");
    assert_eq!(text(&fixture.done("ls -n models")), "");
}

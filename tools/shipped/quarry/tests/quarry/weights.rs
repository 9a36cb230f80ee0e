//! `quarry weights` against a cluster. Its unit tests have the single rules.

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

#[tokio::test]
async fn a_tagged_version_stays_and_is_copied_and_exported_with_its_id_and_its_files() {
    let fixture = Fixture::with_region("128MiB").await;
    fixture.done("namespace create models --class memory --copies 1 --quota 96MiB");
    let done = |line: &str| serde_json::from_slice::<Value>(&fixture.done(&format!("-o json weights {line}"))).unwrap();
    let refused = |line: &str, cause: &str| {
        let output = fixture.on(&format!("weights {line}"));
        assert!(code(&output) > 0 && text(&output.stderr).contains(cause), "{line}: {}", text(&output.stderr));
    };
    let import = |step: u8| {
        fixture.file("model/model.safetensors", &safetensors(&["a", "b"], step.into()));
        done(&format!("import {} quarry://models/m --step {step}", fixture.path("model")))["version"].clone()
    };
    let tokenizer = "many tokens ".repeat(100_000);
    for (name, content) in [("config.json", "{}"), ("tokenizer.json", &tokenizer), ("notes.txt", "private")] {
        fixture.file(&format!("model/{name}"), content.as_bytes());
    }

    let first = import(1);
    done("tag quarry://models/m 1 prod");
    let [_, _, fourth] = [2, 3, 4].map(import);
    refused("tag quarry://models/m 2 old", "no version with the step 2");
    refused("tag quarry://models/m 4 4th", "begins with a letter");
    for advice in ["first remove the tags prod", "quarry weights untag"] {
        refused("rm quarry://models/m", advice);
    }
    refused("rm quarry://models/m@prod", "leave out @prod");
    let kept = done("ls quarry://models/m")[0]["versions"].clone();
    assert_eq!((&kept[2]["version"], &kept[2]["tags"], &kept[3]), (&first, &json!(["prod"]), &Value::Null));

    assert_eq!(done("cp quarry://models/m quarry://models/release")["version"], fourth);
    refused("cp quarry://models/m@prod quarry://models/release", "rewind");
    for _ in 0..2 {
        assert_eq!(done("cp quarry://models/m@prod quarry://models/release --rewind")["version"], first);
    }
    done("untag quarry://models/m prod");
    done("rm quarry://models/m");

    let export = format!("export quarry://models/release {}", fixture.path("out"));
    assert_eq!(done(&export)["version"], first);
    refused(&export, "not empty");
    let read = |name: &str| std::fs::read(fixture.path(&format!("out/{name}"))).unwrap();
    assert!(read("config.json") == b"{}" && read("tokenizer.json") == tokenizer.as_bytes());
    assert!(read("model.safetensors").ends_with(&1_f32.to_le_bytes().repeat(2)));
    assert_eq!(std::fs::read_dir(fixture.path("out")).unwrap().count(), 3);

    done("tag quarry://models/release 1 prod");
    fixture.done("namespace clear models --yes");
    assert_eq!(done("ls quarry://models"), json!([]));
}

//! Decides from their names which files of a folder are the model, in the order of Transformers. No I/O.

use quarry_tools_common::exit::Failure;
use std::{
    collections::BTreeSet,
    path::{Component, Path},
};

pub(super) const CONFIG: &str = "config.json";
pub(super) const INDEX_SUFFIX: &str = ".safetensors.index.json";
const SINGLE: &str = "model.safetensors";
const INDEX: &str = "model.safetensors.index.json";
const PICKLES: [&str; 2] = ["pytorch_model.bin", "pytorch_model.bin.index.json"];
const ADAPTER: &str = "adapter_model.safetensors";
const ADAPTER_CONFIG: &str = "adapter_config.json";
const MERGE_HINT: &str =
    "pass --adapter, or import a folder that has only the result of merge_and_unload().save_pretrained()";
/// The subfolder of a tokenizer's further chat templates.
pub(super) const TEMPLATES: &str = "additional_chat_templates";
/// The start and the end of the names of the small files that Transformers reads. Other files may be private.
const SMALL_FILES: [(&str, &str); 20] = [
    (CONFIG, CONFIG),
    ("generation_config.json", "json"),
    ("", "processor_config.json"),
    ("hf_quant_config.json", "json"),
    ("quantize_config.json", "json"),
    ("tokenizer", ".json"),
    ("special_tokens_map.json", "json"),
    ("added_tokens.json", "json"),
    ("vocab.", "json"),
    ("vocab.", "txt"),
    ("merges.txt", "txt"),
    ("", ".model"),
    ("", ".tiktoken"),
    ("chat_template.", "jinja"),
    ("chat_template.", "json"),
    ("configuration_", ".py"),
    ("modeling_", ".py"),
    ("tokenization_", ".py"),
    ("processing_", ".py"),
    ("image_processing_", ".py"),
];

/// The files to read: one index, or safetensors files. `configured` is `transformers_weights` of the configuration.
pub(super) fn choose(names: &BTreeSet<String>, configured: Option<&str>) -> Result<Vec<String>, Failure> {
    // Transformers would apply the adapter, so the other files alone are another model.
    if names.contains(ADAPTER_CONFIG) {
        return Err(Failure::usage(format!("the folder has an adapter, in {ADAPTER_CONFIG}")).hint(MERGE_HINT));
    }
    if let Some(name) = configured.or_else(|| [SINGLE, INDEX].into_iter().find(|name| names.contains(*name))) {
        check_inside(name)?;
        return Ok(vec![name.to_owned()]);
    }
    if let Some(name) = PICKLES.into_iter().find(|name| names.contains(*name)) {
        return Err(Failure::usage(format!("the model is in {name}, which is not a safetensors file"))
            .hint("load it with Transformers, and import what save_pretrained() writes"));
    }

    // Without an index, the names of the shards still say how many there are.
    let shards = Vec::from_iter(names.iter().filter_map(|name| Some((name, Shard::parse(name)?))));
    let shards = Vec::from_iter(shards.into_iter().filter(|(_, shard)| shard.stem == "model"));
    let Some(&(first, Shard { count, .. })) = shards.first() else {
        return Err(Failure::usage(format!("the folder has neither {SINGLE} nor {INDEX}"))
            .hint("name the model's own folder or one step of a run, or its .safetensors file or index if that has another name"));
    };
    if let Some((other, _)) = shards.iter().find(|(_, shard)| shard.count != count || shard.number > count) {
        return Err(Failure::usage(format!("{first} and {other} are not shards of one save"))
            .hint("remove the files of the earlier save"));
    }
    let numbers = BTreeSet::from_iter(shards.iter().map(|(_, shard)| shard.number));
    if let Some(number) = (1..=count).find(|number| !numbers.contains(number)) {
        return Err(Failure::usage(format!("the folder lacks model-{number:05}-of-{count:05}.safetensors"))
            .hint("let the download or the save finish"));
    }
    Ok(shards.into_iter().map(|(name, _)| name.clone()).collect())
}

/// The same for an adapter.
pub(super) fn choose_adapter(names: &BTreeSet<String>) -> Result<Vec<String>, Failure> {
    match [ADAPTER_CONFIG, ADAPTER].into_iter().find(|name| !names.contains(*name)) {
        Some(missing) => Err(Failure::usage(format!("the folder lacks {missing}"))
            .hint("name a folder that save_pretrained() of PEFT has written")),
        None => Ok(vec![ADAPTER.to_owned()]),
    }
}

/// Whether a version carries the file `name` of its folder.
pub(super) fn is_small_file(name: &str, is_adapter: bool) -> bool {
    let is_known = SMALL_FILES.iter().any(|(start, end)| name.starts_with(start) && name.ends_with(end));
    is_known && !name.starts_with('.') || is_adapter && name == ADAPTER_CONFIG
}

/// Refuses a file that the user has named, if its name shows that it is only a part of a model.
pub(super) fn check_alone(name: &str) -> Result<(), Failure> {
    if name == ADAPTER {
        return Err(
            Failure::usage(format!("{name} is an adapter, not a model")).hint("import its folder with --adapter")
        );
    }
    match Shard::parse(name) {
        Some(Shard { number, count, .. }) if (number, count) != (1, 1) => {
            Err(Failure::usage(format!("{name} is only one shard of a model")).hint("import its folder or its index"))
        }
        _ => Ok(()),
    }
}

/// Refuses a name from an index or a configuration that leaves the folder. Links may, as in the cache of Hugging Face.
pub(super) fn check_inside(name: &str) -> Result<(), Failure> {
    if Path::new(name).components().all(|part| matches!(part, Component::Normal(_) | Component::CurDir)) {
        return Ok(());
    }
    Err(Failure::usage(format!("the model names the file {name:?}, which is outside its folder"))
        .hint("move the file into the folder, and correct its name in the index or the configuration"))
}

/// The parts of a name such as `model-00002-of-00003.safetensors`.
#[derive(Clone, Copy)]
struct Shard<'a> {
    stem: &'a str,
    number: u32,
    count: u32,
}

impl<'a> Shard<'a> {
    fn parse(name: &'a str) -> Option<Self> {
        let (start, count) = name.strip_suffix(".safetensors")?.rsplit_once("-of-")?;
        let (stem, number) = start.rsplit_once('-')?;
        Some(Self { stem, number: number.parse().ok()?, count: count.parse().ok()? })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FIRST: &str = "model-00001-of-00002.safetensors";
    const SECOND: &str = "model-00002-of-00002.safetensors";

    fn chosen(names: &[&str], configured: Option<&str>) -> Result<Vec<String>, Failure> {
        choose(&names.iter().map(ToString::to_string).collect(), configured)
    }

    #[test]
    fn the_files_are_chosen_in_the_order_of_transformers() {
        let all = [SINGLE, INDEX, PICKLES[0], FIRST, SECOND, "consolidated.safetensors", "._model.safetensors"];
        assert_eq!(chosen(&all, Some("other.safetensors")).unwrap(), ["other.safetensors"]);
        assert_eq!(chosen(&all, None).unwrap(), [SINGLE]);
        assert_eq!(chosen(&all[1..], None).unwrap(), [INDEX]);
        assert_eq!(chosen(&all[3..], None).unwrap(), [FIRST, SECOND]);
    }

    #[test]
    fn a_folder_without_exactly_one_whole_model_is_refused() {
        let cases: [(&[&str], &str); 7] = [
            (&[FIRST], "lacks model-00002-of-00002"),
            (&[SECOND, "model-00001-of-00002.safetensors.incomplete"], "lacks model-00001-of-00002"),
            (&[FIRST, SECOND, "model-00001-of-00001.safetensors"], "not shards of one save"),
            (&[FIRST, SECOND, PICKLES[0]], "pytorch_model.bin"),
            (&[SINGLE, ADAPTER, ADAPTER_CONFIG], "adapter"),
            (&[ADAPTER, "consolidated.safetensors"], "neither"),
            (&[], "neither"),
        ];
        for (names, cause) in cases {
            let refusal = chosen(names, None).unwrap_err().to_string();
            assert!(refusal.contains(cause), "{names:?}: {refusal}");
        }
    }

    #[test]
    fn a_version_carries_only_the_small_files_that_transformers_reads() {
        for name in [CONFIG, "tokenizer_config.json", "tokenizer.model", "preprocessor_config.json", "modeling_a.py"] {
            assert!(is_small_file(name, false), "{name}");
        }
        for name in [INDEX, ADAPTER_CONFIG, "config.json.bak", "._tokenizer.model", "trainer_state.json", "train.py"] {
            assert!(!is_small_file(name, false), "{name}");
        }
    }

    #[test]
    fn a_shard_or_an_adapter_is_no_model() {
        for name in [FIRST, ADAPTER, "model-00000-of-00001.safetensors"] {
            assert!(check_alone(name).is_err(), "{name}");
        }
        for name in [SINGLE, INDEX, "consolidated.safetensors", "model-00001-of-00001.safetensors"] {
            assert!(check_alone(name).is_ok(), "{name}");
        }
    }

    #[test]
    fn a_model_names_no_file_outside_its_folder() {
        assert!(check_inside("./shards/a.safetensors").is_ok());
        for name in ["../a.safetensors", "shards/../../a.safetensors", "/a.safetensors"] {
            assert!(chosen(&[SINGLE], Some(name)).is_err(), "{name}");
        }
    }
}

//! Compiles the services without a `protoc` binary, and generates the traits of `src/fakes.rs`.

use std::{env, error::Error, fs, path::Path};
use tonic_prost_build::FileDescriptorSet;

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo:rerun-if-changed=proto");
    let descriptors =
        protox::compile(["proto/quarry.proto", "proto/objects.proto", "proto/namespaces.proto"], ["proto"])?;
    fs::write(Path::new(&env::var("OUT_DIR")?).join("fakes.rs"), fakes(&descriptors))?;
    tonic_prost_build::configure().bytes(".").btree_map(".").compile_fds(descriptors)?;
    Ok(())
}

/// One invocation of the `fake!` macro per service.
fn fakes(descriptors: &FileDescriptorSet) -> String {
    let mut code = String::new();
    for service in descriptors.file.iter().flat_map(|file| &file.service) {
        code += &format!("fake! {{ {}_server::{};\n", snake_case(service.name()), service.name());
        for method in &service.method {
            let name = snake_case(method.name());
            let request = rust_type(method.input_type());
            let reply = rust_type(method.output_type());
            code += &if method.server_streaming() {
                format!("    {name}({request}) -> Stream<{reply}>, {}Stream;\n", method.name())
            } else {
                format!("    {name}({request}) -> {reply};\n")
            };
        }
        code += "}\n";
    }
    code
}

fn rust_type(message: &str) -> String {
    message.replace(".quarry.v1.", "v1::")
}

fn snake_case(name: &str) -> String {
    let mut snake = String::new();
    for letter in name.chars() {
        if letter.is_ascii_uppercase() && !snake.is_empty() {
            snake.push('_');
        }
        snake.push(letter.to_ascii_lowercase());
    }
    snake
}

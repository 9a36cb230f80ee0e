//! Compiles the services without a `protoc` binary, and generates the traits of `src/services.rs` and `src/fakes.rs`,
//! the table of `src/calls.rs` and the functions of `src/rpc.rs`.

use protox::prost_reflect::{DescriptorPool, Kind, MessageDescriptor};
use std::{collections::BTreeSet, env, error::Error, fs, path::Path};
use tonic_prost_build::FileDescriptorSet;

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo:rerun-if-changed=proto");
    let files = ["quarry", "objects", "namespaces", "heads", "encryption", "multiplex"]
        .map(|name| format!("proto/{name}.proto"));
    let descriptors = protox::compile(files, ["proto"])?;
    fs::write(Path::new(&env::var("OUT_DIR")?).join("services.rs"), services(&descriptors))?;
    let pool = DescriptorPool::from_file_descriptor_set(descriptors.clone())?;
    fs::write(Path::new(&env::var("OUT_DIR")?).join("calls.rs"), calls(&pool))?;
    fs::write(Path::new(&env::var("OUT_DIR")?).join("rpc.rs"), unary_calls(&pool))?;
    let secrets = [".quarry.v1.NewBackupKeyReply"];
    tonic_prost_build::configure().bytes(".").btree_map(".").skip_debug(secrets).compile_fds(descriptors)?;
    Ok(())
}

/// One invocation of the `service!` macro per service.
fn services(descriptors: &FileDescriptorSet) -> String {
    let mut code = String::new();
    // `Multiplex` needs no trait: it carries the calls of other services.
    for service in descriptors.file.iter().flat_map(|file| &file.service).filter(|it| it.name() != "Multiplex") {
        code += &format!("service! {{ {}_server::{};\n", snake_case(service.name()), service.name());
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

/// One `Call` per method.
fn calls(pool: &DescriptorPool) -> String {
    let mut code = String::from("&[\n");
    for service in pool.services() {
        for method in service.methods() {
            let path = format!("/{}/{}", service.full_name(), method.name());
            let is_streamed = method.is_server_streaming();
            let request = namespace_fields(&method.input(), &[], &[]);
            let reply = namespace_fields(&method.output(), &[], &[]);
            code += &format!("Call {{ path: {path:?}, is_streamed: {is_streamed}, ");
            code += &format!("request: &[{request}], reply: &[{reply}] }},\n");
        }
    }
    code + "]"
}

/// One function per unary method, and one `Reply` per message that they return.
fn unary_calls(pool: &DescriptorPool) -> String {
    let mut code = String::new();
    let mut replies = BTreeSet::new();
    for service in pool.services() {
        for method in service.methods().filter(|it| !it.is_server_streaming() && !it.is_client_streaming()) {
            let path = format!("/{}/{}", service.full_name(), method.name());
            let name = snake_case(method.name());
            let request = method.input().name().to_owned();
            let reply = method.output().name().to_owned();
            code += &format!("/// The call `{path}`.\n");
            code += &format!(
                "pub fn {name}(request: &v1::{request}) -> Rpc<v1::{reply}> {{ Rpc::new({path:?}, request) }}\n"
            );
            replies.insert(reply);
        }
    }
    for reply in replies {
        let decode = "fn from_bytes(body: Bytes) -> Result<Self, Status> { multiplex::decode(body) }";
        code += &format!("impl Reply for v1::{reply} {{ {decode} }}\n");
    }
    code
}

/// One `Field` per field that concerns namespaces. `message` lies in the fields `numbers` of the messages `outer`.
fn namespace_fields(message: &MessageDescriptor, numbers: &[u32], outer: &[MessageDescriptor]) -> String {
    let outer = [outer, std::slice::from_ref(message)].concat();
    let mut code = String::new();
    for field in message.fields() {
        let numbers = [numbers, &[field.number()]].concat();
        let kind = match field.kind() {
            Kind::Uint32 if field.name() == "namespace" && !field.is_list() => "Id",
            Kind::Message(it) if it.name() == "Changes" => "Changes",
            // A path of numbers cannot describe every depth of a recursive message.
            Kind::Message(it) if it.name() == "Namespace" || outer.contains(&it) => "Other",
            Kind::Message(it) if it.is_map_entry() && it.map_entry_key_field().kind() == Kind::Uint32 => "Other",
            _ if field.name().contains("namespace") => "Other",
            Kind::Message(it) => {
                code += &namespace_fields(&it, &numbers, &outer);
                continue;
            }
            _ => continue,
        };
        code += &format!("Field {{ numbers: &{numbers:?}, kind: FieldKind::{kind} }}, ");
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

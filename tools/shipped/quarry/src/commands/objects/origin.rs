//! `origin check`: what each data node can do in an origin.

use crate::{
    cli::OriginCommand,
    commands::{
        objects::{parse_origin, printable},
        values::{DeadlineScope, close, connect},
    },
};
use quarry_client::{CallError, ObjectError, OriginCheck, OriginStep};
use quarry_tools_common::{
    exit::{Code, Failure, Format},
    output::{plural, table},
    span::rounded,
    stdout::line,
};
use quarry_wire::units::millis;
use serde_json::{Value, json};

pub(crate) async fn origin(command: OriginCommand, format: Format) -> Result<(), Failure> {
    let OriginCommand::Check { origin, namespace, read_only, connect: to } = command;
    let named = origin.as_deref().map(parse_origin).transpose()?;
    let client = connect(&to, DeadlineScope::One).await?;
    let url = match named {
        Some(url) => url,
        None => {
            let name = namespace.expect("the parser requires an origin or a namespace");
            let origin = client.objects(&name).await?.policy().origin.clone();
            origin.ok_or_else(|| Failure::new(Code::NotFound, format!("the namespace {name:?} has no origin")))?
        }
    };
    let checks = client.check_origin(&url, read_only).await?;
    close(client).await;
    match format {
        Format::Json => {
            line(json!({ "origin": url.to_string(), "nodes": checks.iter().map(json).collect::<Value>() }))?
        }
        Format::Text => line(text(&checks))?,
    }
    let failed: Vec<_> = checks.iter().filter_map(|check| Some((check.node, failure(check)?))).collect();
    let Some((node, first)) = failed.first() else { return Ok(()) };
    let nodes = format!("{} of {}", failed.len(), plural(checks.len(), "data node"));
    let is_refused = |check: &OriginCheck| matches!(check.error, Some(CallError::Refused(_)));
    let verdict = if checks.iter().all(is_refused) { "refused to check" } else { "cannot use" };
    Err(first.clone().about(|why| printable(&format!("{nodes} {verdict} {url}, first {node}: {why}"))))
}

fn failure(check: &OriginCheck) -> Option<Failure> {
    let of_step = || check.steps.iter().find_map(|step| step.failure.clone()).map(ObjectError::Origin);
    let failure = Failure::from(check.error.clone().map(ObjectError::from).or_else(of_step)?);
    // The node was not reached, or has refused the caller. That says nothing about its origin.
    if check.error.is_some() {
        return Some(failure);
    }
    Some(
        failure
            .hint("data nodes take credentials and endpoints from their environment, and a folder from origin.folder"),
    )
}

fn json(check: &OriginCheck) -> Value {
    let step = |step: &OriginStep| {
        let failure = step.failure.as_ref().map(|it| json!({ "kind": it.kind.name(), "message": it.to_string() }));
        json!({ "name": step.name, "ms": millis(step.duration), "failure": failure })
    };
    json!({
        "node": check.node.0,
        "ok": check.is_ok(),
        "steps": check.steps.iter().map(step).collect::<Value>(),
        "error": check.error.as_ref().map(ToString::to_string),
    })
}

fn text(checks: &[OriginCheck]) -> String {
    let mut shown = table(&["data node", "step", "time", "result"]);
    for OriginCheck { node, steps, error, .. } in checks {
        for step in steps {
            let result = step.failure.as_ref().map_or_else(|| "ok".to_owned(), |it| printable(&it.to_string()));
            shown.add_row(vec![node.0.to_string(), step.name.clone(), rounded(step.duration), result]);
        }
        if let Some(error) = error {
            shown.add_row(vec![node.0.to_string(), String::new(), String::new(), error.to_string()]);
        }
    }
    shown.to_string()
}

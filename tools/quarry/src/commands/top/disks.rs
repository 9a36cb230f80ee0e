//! The table of the data nodes' disk tiers.

use quarry_tools_common::output::table;
use serde_json::Value;

/// One line for each of the processes' `rows` that has a disk tier.
pub(super) fn text(rows: &[Value]) -> String {
    let mut table = table(&["data node", "disk tier", "MiB read/s", "MiB written/s"]);
    for row in rows {
        let Some(summary) = row["disk_tier"]["summary"].as_str() else { continue };
        let mib = |key: &str| format!("{:.1}", row[key].as_f64().unwrap_or_default() / f64::from(1 << 20));
        let (read, written) = (mib("disk_read_bytes_per_second"), mib("disk_written_bytes_per_second"));
        table.add_row(vec![row["node"].to_string(), summary.to_owned(), read, written]);
    }
    table.to_string()
}

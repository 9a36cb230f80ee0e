//! Rewrites `~/.aws/config` and `~/.aws/credentials` into the strict form that the credential library reads.
//!
//! The AWS command line and boto3 also accept indented sections and settings, and a colon in the place of `=`. For them,
//! a line is nested only if it is indented further than the setting before it.

/// The variables that name the files, and their default places.
const FILES: [(&str, &str); 2] =
    [("AWS_CONFIG_FILE", "~/.aws/config"), ("AWS_SHARED_CREDENTIALS_FILE", "~/.aws/credentials")];

pub(super) fn is_aws_file(path: &str, variable: impl Fn(&str) -> Option<String>) -> bool {
    FILES.iter().any(|(name, default)| {
        path.ends_with(variable(name).filter(|it| !it.is_empty()).as_deref().unwrap_or(default).trim_start_matches('~'))
    })
}

/// Keeps the number of lines, which errors name.
pub(super) fn normalized(text: &str) -> String {
    let mut setting_indent = None;
    let mut strict = String::with_capacity(text.len());
    for line in text.trim_start_matches('\u{feff}').lines() {
        let content = line.trim_start();
        let indent = line.len() - content.len();
        if content.is_empty() || content.starts_with(['#', ';']) || setting_indent.is_some_and(|outer| indent > outer) {
            strict += line;
        } else if content.starts_with('[') {
            setting_indent = None;
            strict += content;
        } else {
            setting_indent = Some(indent);
            strict += &content.replacen(['=', ':'], "=", 1);
        }
        strict.push('\n');
    }
    strict
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_line_that_is_indented_further_than_its_setting_stays_nested() {
        let loose =
            "\u{feff} [a]\r\n  role_arn: arn:x\r\n  # note\r\n  s3 =\r\n    style = path\r\n\tkey=b:c\r\n[d]\r\n";
        assert_eq!(normalized(loose), "[a]\nrole_arn= arn:x\n  # note\ns3 =\n    style = path\nkey=b:c\n[d]\n");
    }
}

//! Parser of the Prometheus text format (<https://prometheus.io/docs/instrumenting/exposition_formats/>).

use std::borrow::Cow;

/// Value of one series.
#[derive(Clone, Debug, PartialEq)]
pub struct Sample<'p> {
    /// Name of the metric in the preceding `# TYPE` line, which has no suffix such as `_bucket` or `_sum`. `None`
    /// before the first such line, like `kind`.
    pub family: Option<&'p str>,
    /// Type of the metric in that line, such as `counter`.
    pub kind: Option<&'p str>,
    /// Name of the series.
    pub name: &'p str,
    /// Value of the series.
    pub value: f64,
    /// Text between the braces.
    labels: &'p str,
}

/// Iterates over the samples of a page. Lines that can't be read are skipped.
pub fn samples(page: &str) -> impl Iterator<Item = Sample<'_>> {
    let mut family = None;
    let mut kind = None;
    page.lines().filter_map(move |line| {
        if let Some(comment) = line.strip_prefix('#') {
            if let Some((name, type_name)) = comment.strip_prefix(" TYPE ").and_then(|rest| rest.split_once(' ')) {
                family = Some(name);
                kind = Some(type_name);
            }
            return None;
        }
        Sample::parse(line, family, kind)
    })
}

impl<'p> Sample<'p> {
    fn parse(line: &'p str, family: Option<&'p str>, kind: Option<&'p str>) -> Option<Self> {
        let (name, labels, after_labels) = if let Some((name, rest)) = line.split_once('{') {
            let (labels, rest) = rest.rsplit_once('}')?;
            (name, labels, rest)
        } else {
            let (name, rest) = line.split_once(' ')?;
            (name, "", rest)
        };
        // A timestamp may follow the value.
        let value = after_labels.split_whitespace().next()?.parse().ok()?;
        Some(Self { family, kind, name, value, labels })
    }

    /// Iterates over the names and values of the labels.
    pub fn labels(&self) -> impl Iterator<Item = (&'p str, Cow<'p, str>)> + use<'p> {
        let mut rest = self.labels;
        std::iter::from_fn(move || {
            let (name, quoted) = rest.split_once("=\"")?;
            let end = closing_quote(quoted)?;
            rest = &quoted[end + 1..];
            Some((name.trim_start_matches([',', ' ']), unescape(&quoted[..end])))
        })
    }

    /// Value of a label.
    pub fn label(&self, name: &str) -> Option<Cow<'p, str>> {
        self.labels().find(|(found, _)| *found == name).map(|(_, value)| value)
    }

    /// True if a label has this value.
    pub fn has_label(&self, name: &str, value: &str) -> bool {
        self.label(name).is_some_and(|found| found == value)
    }
}

/// Returns the offset of the first quote that isn't escaped.
fn closing_quote(text: &str) -> Option<usize> {
    let mut is_escaped = false;
    for (offset, byte) in text.bytes().enumerate() {
        if byte == b'"' && !is_escaped {
            return Some(offset);
        }
        is_escaped = byte == b'\\' && !is_escaped;
    }
    None
}

fn unescape(text: &str) -> Cow<'_, str> {
    if !text.contains('\\') {
        return text.into();
    }
    let mut characters = text.chars();
    let unescaped = std::iter::from_fn(|| match characters.next()? {
        '\\' => characters.next().map(|escaped| if escaped == 'n' { '\n' } else { escaped }),
        character => Some(character),
    });
    unescaped.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_escapes_timestamps_and_families() {
        let page = r#"# HELP h Help.
# TYPE h histogram
h_sum 0.5 17
broken
h_bucket{m="a\"}, le=\\\n", le="+Inf"} 2
"#;
        let [sum, bucket] = &samples(page).collect::<Vec<_>>()[..] else { panic!("not two samples") };
        assert_eq!(*sum, Sample { family: Some("h"), kind: Some("histogram"), name: "h_sum", value: 0.5, labels: "" });
        assert_eq!(bucket.labels().collect::<Vec<_>>(), [("m", "a\"}, le=\\\n".into()), ("le", "+Inf".into())]);
        assert!(bucket.has_label("le", "+Inf"));
        assert!(bucket.label("e").is_none());
    }
}

//! The XML of replies, as a tree. Text keeps its white space, which may be part of a key.

pub(crate) use quick_xml::escape::escape as escape_xml;
use quick_xml::{Reader, escape::resolve_xml_entity, events::Event};

const DEPTH_MAX: usize = 16;

#[derive(Debug, Default)]
pub(crate) struct Element {
    pub(crate) name: String,
    pub(crate) text: String,
    /// Azure sets this attribute on a name that XML cannot hold.
    pub(crate) is_encoded: bool,
    children: Vec<Self>,
}

impl Element {
    /// The root element; `None` if the document is malformed or cut short.
    pub(crate) fn parse(bytes: &[u8]) -> Option<Self> {
        let mut reader = Reader::from_str(str::from_utf8(bytes).ok()?);
        reader.config_mut().expand_empty_elements = true;
        let mut open: Vec<Self> = Vec::new();
        loop {
            let mut character = [0; 4];
            let event = reader.read_event().ok()?;
            let text: &str = match &event {
                Event::Start(start) if open.len() < DEPTH_MAX => {
                    let name: &str = start.local_name().into_inner();
                    let is_encoded = start.attributes_raw().contains("Encoded=\"true\"");
                    open.push(Self { name: name.to_owned(), is_encoded, ..Self::default() });
                    ""
                }
                Event::End(_) => {
                    let closed = open.pop()?;
                    let Some(parent) = open.last_mut() else { return Some(closed) };
                    parent.children.push(closed);
                    ""
                }
                Event::Text(text) => text,
                Event::CData(text) => text,
                Event::GeneralRef(name) if name.is_char_ref() => {
                    // Any control character makes a key invalid.
                    name.resolve_char_ref().ok().flatten().unwrap_or('\0').encode_utf8(&mut character)
                }
                Event::GeneralRef(name) => resolve_xml_entity(name)?,
                Event::Start(_) | Event::Eof => return None,
                _ => "",
            };
            if let Some(element) = open.last_mut() {
                element.text.push_str(text);
            }
        }
    }

    pub(crate) fn all(&self, name: &str) -> impl Iterator<Item = &Self> {
        self.children.iter().filter(move |child| child.name == name)
    }

    pub(crate) fn child(&self, name: &str) -> Option<&Self> {
        self.children.iter().find(|child| child.name == name)
    }

    /// The text of a child; empty if there is none.
    pub(crate) fn get(&self, name: &str) -> &str {
        self.child(name).map_or("", |child| &child.text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_keeps_its_spaces_and_a_cut_document_is_refused() {
        let document = "\u{feff}<?xml version=\"1.0\"?>\n<A xmlns=\"x\"><K> a &amp; &#xe4;&lt; </K><E/></A>";
        let root = Element::parse(document.as_bytes()).unwrap();
        assert_eq!((root.name.as_str(), root.get("K"), root.get("E")), ("A", " a & ä< ", ""));
        assert!((0..document.len()).all(|end| Element::parse(&document.as_bytes()[..end]).is_none()));
        assert!(Element::parse("<a>".repeat(100_000).as_bytes()).is_none());
    }
}

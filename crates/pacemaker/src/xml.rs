//! A small XML tree, sufficient for the output of Pacemaker's tools.

use std::collections::BTreeMap;

use pgcm_system::error::chain;
use quick_xml::{
    XmlVersion,
    events::{BytesStart, Event},
    reader::Reader,
};

/// An element with its attributes and child elements. Its text is kept only if it has no children.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Element {
    pub name: String,
    pub attributes: BTreeMap<String, String>,
    pub children: Vec<Element>,
    pub text: String,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum XmlError {
    #[error("the XML ends too early, inside <{inside}>")]
    CutShort { inside: String },
    #[error("it is not XML: {reason}")]
    Malformed { reason: String },
    #[error("there is no XML in it")]
    Empty,
}

impl Element {
    /// An element without children.
    pub(crate) fn new(name: &str, attributes: &[(&str, &str)]) -> Self {
        let attributes = attributes.iter().map(|&(key, value)| (key.to_owned(), value.to_owned()));
        Self { name: name.to_owned(), attributes: attributes.collect(), ..Self::default() }
    }

    /// Reads a document and returns its root element.
    ///
    /// # Errors
    /// [`XmlError`] if `text` is not a well-formed document. The usual reason is that it was cut off.
    pub fn parse(text: &str) -> Result<Self, XmlError> {
        let mut reader = Reader::from_str(text);
        let mut open: Vec<Self> = Vec::new();
        loop {
            let event = reader.read_event().map_err(|error| broken(&open, &error))?;
            let closed = match event {
                Event::Start(start) => {
                    open.push(Self::start(&start)?);
                    continue;
                }
                Event::Empty(start) => Self::start(&start)?,
                Event::End(_) => match open.pop() {
                    Some(element) => element,
                    None => continue,
                },
                Event::Text(text) => {
                    if let Some(parent) = open.last_mut() {
                        parent.text.push_str(&text.xml10_content());
                    }
                    continue;
                }
                Event::Eof => {
                    return Err(match open.last() {
                        Some(last) => XmlError::CutShort { inside: last.name.clone() },
                        None => XmlError::Empty,
                    });
                }
                _ => continue,
            };
            match open.last_mut() {
                Some(parent) => parent.children.push(closed),
                None => return Ok(closed),
            }
        }
    }

    fn start(start: &BytesStart<'_>) -> Result<Self, XmlError> {
        let mut element = Self { name: start.name().as_ref().to_owned(), ..Self::default() };
        for attribute in start.attributes() {
            let attribute = attribute.map_err(|error| malformed(&error))?;
            let value = attribute
                .normalized_value(XmlVersion::Implicit1_0)
                .map_err(|error| malformed(&error))?;
            element.attributes.insert(attribute.key.as_ref().to_owned(), value.into_owned());
        }
        Ok(element)
    }

    /// Writes the element as XML. Text is left out: Pacemaker's configuration has none.
    pub fn xml(&self) -> String {
        let mut text = format!("<{}", self.name);
        for (name, value) in &self.attributes {
            text.push_str(&format!(" {name}=\"{}\"", quick_xml::escape::escape(value)));
        }
        text.push('>');
        text.extend(self.children.iter().map(Self::xml));
        text.push_str(&format!("</{}>", self.name));
        text
    }

    /// The value of an attribute, or an empty string if it is missing.
    pub fn attribute(&self, name: &str) -> &str {
        self.attributes.get(name).map_or("", String::as_str)
    }

    /// Whether an attribute is set to a true value. A missing attribute is false.
    pub fn flag(&self, name: &str) -> bool {
        truth(self.attribute(name)) == Some(true)
    }

    /// The first child with that name.
    pub fn child(&self, name: &str) -> Option<&Self> {
        self.children.iter().find(|child| child.name == name)
    }

    /// The children with that name.
    pub fn all<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a Self> {
        self.children.iter().filter(move |child| child.name == name)
    }

    /// The elements at the end of `path`, which starts at the children of this one.
    pub fn below(&self, path: &[&str]) -> impl Iterator<Item = &Self> + use<'_> {
        let found = path.iter().fold(vec![self], |parents, name| {
            let children = parents.into_iter().flat_map(|parent| &parent.children);
            children.filter(|child| child.name == *name).collect()
        });
        found.into_iter()
    }

    /// This element and everything below it, parents before children.
    pub fn descendants(&self) -> Vec<&Self> {
        let mut found = vec![self];
        let mut next = 0;
        while let Some(&element) = found.get(next) {
            found.extend(&element.children);
            next += 1;
        }
        found
    }
}

/// Reads a boolean as Pacemaker does.
pub fn truth(value: &str) -> Option<bool> {
    match value.to_ascii_lowercase().as_str() {
        "true" | "yes" | "on" | "1" | "y" => Some(true),
        "false" | "no" | "off" | "0" | "n" => Some(false),
        _ => None,
    }
}

fn malformed(error: &dyn std::error::Error) -> XmlError {
    XmlError::Malformed { reason: chain(error).to_string() }
}

/// Broken XML was usually cut off in the middle of a tag. The reader reports that as a syntax error.
fn broken(open: &[Element], error: &quick_xml::Error) -> XmlError {
    match (open.last(), error) {
        (Some(last), quick_xml::Error::Syntax(_)) => {
            XmlError::CutShort { inside: last.name.clone() }
        }
        _ => malformed(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn attributes_are_unescaped() {
        let root = Element::parse("<a b='1 &lt; 2'><c d=\"TRUE\"/></a>").unwrap();
        assert_eq!(root.attribute("b"), "1 < 2");
        assert!(root.child("c").unwrap().flag("d"));
        assert!(Element::parse("<a b='y'/>").unwrap().flag("b"), "Pacemaker takes it for true");
    }

    #[test]
    fn what_is_written_reads_back() {
        let root = Element::parse("<a b='1 &lt; \"2\"'><c d=\"TRUE\"/><e><f/></e></a>").unwrap();
        assert_eq!(Element::parse(&root.xml()).unwrap(), root);
    }

    #[test]
    fn a_cut_document_names_the_element_that_was_left_open() {
        for text in ["<a><b>", "<a><b><c d=\"e", "<a><b></"] {
            let error = Element::parse(text).unwrap_err();
            assert_eq!(error, XmlError::CutShort { inside: "b".to_owned() }, "{text}");
        }
    }

    #[test]
    fn a_wrong_end_tag_is_named() {
        let error = Element::parse("<cib><nodes></status></cib>").unwrap_err().to_string();
        assert!(error.contains("</nodes>") && error.contains("</status>"), "{error}");
    }

    #[test]
    fn nothing_and_noise_are_no_documents() {
        assert_eq!(Element::parse("").unwrap_err(), XmlError::Empty);
        assert_eq!(Element::parse("crm_mon: command not found").unwrap_err(), XmlError::Empty);
    }
}

//! A minimal SVG writer with tooltips.

use std::fmt::Write as _;

/// Font size in pixels.
const FONT: u32 = 12;

/// An SVG image under construction.
#[derive(Debug, Default)]
pub struct Svg(String);

/// The alignment of a text.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Anchor {
    Start,
    Middle,
    End,
}

impl Svg {
    /// Draws a rectangle with its top left corner at `x`, `y`. `hover` is its tooltip, unless
    /// empty.
    pub fn rect(&mut self, (x, y): (f64, f64), (w, h): (f64, f64), fill: &str, hover: &str) {
        let rect =
            format!(r#"<rect x="{x:.1}" y="{y:.1}" width="{w:.1}" height="{h:.1}" fill="{fill}""#);
        self.close("rect", &rect, hover);
    }

    pub fn line(&mut self, from: (f64, f64), to: (f64, f64), stroke: &str, hover: &str) {
        let line = format!(
            r#"<line x1="{:.1}" y1="{:.1}" x2="{:.1}" y2="{:.1}" stroke="{stroke}""#,
            from.0, from.1, to.0, to.1
        );
        self.close("line", &line, hover);
    }

    /// Draws a dot, or a ring if `fill` is `none`.
    pub fn dot(&mut self, (x, y): (f64, f64), stroke: &str, fill: &str) {
        let dot =
            format!(r#"<circle cx="{x:.1}" cy="{y:.1}" r="2.7" stroke="{stroke}" fill="{fill}""#);
        self.close("circle", &dot, "");
    }

    /// Draws text with its baseline at `y`.
    pub fn text(&mut self, (x, y): (f64, f64), anchor: Anchor, fill: &str, text: &str) {
        let anchor = match anchor {
            Anchor::Start => "start",
            Anchor::Middle => "middle",
            Anchor::End => "end",
        };
        let text = escape(text);
        let _ = writeln!(
            self.0,
            r#"<text x="{x:.1}" y="{y:.1}" text-anchor="{anchor}" fill="{fill}">{text}</text>"#
        );
    }

    fn close(&mut self, element: &str, begun: &str, hover: &str) {
        let _ = match hover {
            "" => writeln!(self.0, "{begun}/>"),
            text => writeln!(
                self.0,
                "{begun}><title>{}</title></{element}>",
                escape(text)
            ),
        };
    }

    /// Returns the complete SVG document.
    pub fn finish(self, width: f64, height: f64) -> String {
        format!(
            "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 {width:.0} {height:.0}\" width=\"{width:.0}\" height=\"{height:.0}\" \
             font-family=\"Helvetica, Arial, sans-serif\" font-size=\"{FONT}\">\n\
             <rect width=\"100%\" height=\"100%\" fill=\"#fff\"/>\n{}</svg>\n",
            self.0
        )
    }
}

/// Escapes `text` for XML. Forbidden characters become U+FFFD (XML 1.0 §2.2).
fn escape(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len());
    for character in text.chars() {
        match character {
            '&' => escaped.push_str("&amp;"),
            '<' => escaped.push_str("&lt;"),
            '>' => escaped.push_str("&gt;"),
            '\t' | '\n' => escaped.push(character),
            '\0'..='\u{1f}' | '\u{fffe}' | '\u{ffff}' => escaped.push('\u{fffd}'),
            _ => escaped.push(character),
        }
    }
    escaped
}

//! Renders tables as aligned columns without borders, which both people and `awk` can read.

use anstyle::{AnsiColor, Style};

use crate::output::printable;

pub(crate) struct Table<const COLUMNS: usize> {
    header: [Column; COLUMNS],
    rows: Vec<[Cell; COLUMNS]>,
    /// The titles of the columns that are not rendered.
    hidden: &'static [&'static str],
    /// The widths of the columns in the parts that [`render_part`](Self::render_part) has returned.
    widths: Option<[usize; COLUMNS]>,
}

/// A column's title and alignment.
#[derive(Clone, Copy)]
pub(crate) enum Column {
    Left(&'static str),
    Right(&'static str),
}

/// A table cell: its text and the `Tone` that determines its colour.
#[derive(Clone)]
pub(crate) struct Cell {
    text: String,
    tone: Tone,
}

/// The severity of a cell's text, in increasing order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Tone {
    Plain,
    Good,
    Warning,
    Bad,
}

impl Cell {
    pub(crate) fn new(text: impl ToString, tone: Tone) -> Self {
        Self {
            text: printable(&text.to_string()).into_owned(),
            tone,
        }
    }

    pub(crate) fn tone(&self) -> Tone {
        self.tone
    }

    /// Returns the text, with colour codes if `color` is set.
    pub(crate) fn paint(&self, color: bool) -> String {
        paint(&self.text, self.tone.style(), color)
    }
}

impl<T: ToString> From<T> for Cell {
    fn from(text: T) -> Self {
        Self::new(text, Tone::Plain)
    }
}

impl<const COLUMNS: usize> Table<COLUMNS> {
    pub(crate) fn new(header: [Column; COLUMNS]) -> Self {
        Self {
            header,
            rows: Vec::new(),
            hidden: &[],
            widths: None,
        }
    }

    pub(crate) fn push(&mut self, row: [Cell; COLUMNS]) {
        self.rows.push(row);
    }

    /// Leaves out the columns with these titles. The first column must stay.
    pub(crate) fn hide(&mut self, titles: &'static [&'static str]) {
        self.hidden = titles;
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.rows.is_empty()
    }

    /// Keeps the first `rows_max` rows, and returns how many were dropped.
    pub(crate) fn truncate(&mut self, rows_max: usize) -> usize {
        let dropped = self.rows.len().saturating_sub(rows_max);
        self.rows.truncate(rows_max);
        dropped
    }

    /// Renders the header and all rows, each ending in a newline.
    pub(crate) fn render(&self, color: bool) -> String {
        self.render_with(self.widths(), color)
    }

    /// Renders and removes the rows so far. Only the first part has the header, and a column never
    /// becomes narrower.
    pub(crate) fn render_part(&mut self, color: bool) -> String {
        let widths = self.widths();
        let text = self.render_with(widths, color);
        self.widths = Some(widths);
        self.rows.clear();
        text
    }

    fn widths(&self) -> [usize; COLUMNS] {
        let titles = self.header.map(|column| width(column.title()));
        let mut widths = self.widths.unwrap_or(titles);
        for row in &self.rows {
            for (width_max, cell) in widths.iter_mut().zip(row) {
                *width_max = width(&cell.text).max(*width_max);
            }
        }
        widths
    }

    fn render_with(&self, widths: [usize; COLUMNS], color: bool) -> String {
        let mut text = String::new();
        let titles = self
            .header
            .iter()
            .map(|column| (column.title(), Style::new().bold()));
        if self.widths.is_none() {
            self.line(&mut text, widths, titles, color);
        }
        for row in &self.rows {
            let cells = row.iter().map(|cell| (&*cell.text, cell.tone.style()));
            self.line(&mut text, widths, cells, color);
        }
        text
    }

    fn line<'a>(
        &self,
        text: &mut String,
        widths: [usize; COLUMNS],
        cells: impl Iterator<Item = (&'a str, Style)>,
        color: bool,
    ) {
        let mut pending = 0;
        for (at, ((cell, style), (column, column_width))) in
            cells.zip(self.header.iter().zip(widths)).enumerate()
        {
            if self.hidden.contains(&column.title()) {
                continue;
            }
            let room = column_width - width(cell);
            let (before, after) = match column {
                Column::Left(_) => (0, room),
                Column::Right(_) => (room, 0),
            };
            let gap = if at == 0 { 0 } else { GAP };
            // Padding is deferred until more text follows, to avoid trailing spaces.
            pending += gap + before;
            if !cell.is_empty() {
                text.extend(std::iter::repeat_n(' ', pending));
                text.push_str(&paint(cell, style, color));
                pending = 0;
            } else {
                pending += width(cell);
            }
            pending += after;
        }
        text.push('\n');
    }
}

/// The number of spaces between columns.
const GAP: usize = 2;

impl Column {
    fn title(self) -> &'static str {
        match self {
            Self::Left(title) | Self::Right(title) => title,
        }
    }
}

impl Tone {
    fn style(self) -> Style {
        match self {
            Self::Plain => Style::new(),
            Self::Good => AnsiColor::Green.on_default(),
            Self::Warning => AnsiColor::Yellow.on_default(),
            Self::Bad => AnsiColor::Red.on_default().bold(),
        }
    }
}

fn paint(text: &str, style: Style, color: bool) -> String {
    if color {
        format!("{style}{text}{style:#}")
    } else {
        text.to_owned()
    }
}

fn width(text: &str) -> usize {
    text.chars().count()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn example() -> Table<3> {
        let mut table = Table::new([
            Column::Left("NAME"),
            Column::Right("LAG"),
            Column::Left("NOTE"),
        ]);
        table.push(["atm1".into(), 0.into(), "".into()]);
        table.push([
            "häuserblock".into(),
            12345.into(),
            Cell::new("down", Tone::Bad),
        ]);
        table
    }

    #[test]
    fn columns_are_aligned_and_lines_end_without_blanks() {
        assert_eq!(
            example().render(false),
            "NAME           LAG  NOTE\natm1             0\nhäuserblock  12345  down\n"
        );
    }

    #[test]
    fn colours_change_no_width() {
        let plain = example().render(true);
        assert!(plain.contains("\x1b[1m\x1b[31mdown\x1b[0m"), "{plain:?}");
        let mut stripped = plain;
        while let Some(start) = stripped.find('\x1b') {
            let end = start + stripped[start..].find('m').unwrap();
            stripped.replace_range(start..=end, "");
        }
        assert_eq!(stripped, example().render(false));
    }

    #[test]
    fn foreign_texts_cannot_steer_the_terminal() {
        assert_eq!(Cell::from("a\x1b[2J").paint(false), "a\u{fffd}[2J");
    }
}

//! Formats results as Markdown and as CSV.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::{fs, io};

use serde::Serialize;

/// The CSV columns of a [`Summary`].
pub(crate) const SUMMARY_COLUMNS: &str = "figure,row,samples,median,least,most,ratio,run";

/// A millisecond, in nanoseconds.
pub(crate) const MS: u64 = 1_000_000;

// Colours from Okabe and Ito's palette, which is safe for colour-blind readers.
pub(crate) const BLUE: &str = "#0072B2";
pub(crate) const ORANGE: &str = "#D55E00";

/// Replaces the text of a page between the lines `<!-- NAME -->` and `<!-- end of NAME -->`.
pub(crate) fn write_between(page: &Path, name: &str, text: &str) -> io::Result<()> {
    let (begin, end) = (
        format!("<!-- {name} -->\n"),
        format!("<!-- end of {name} -->"),
    );
    let old = fs::read_to_string(page)?;
    let lacks = |line: &str| io::Error::other(format!("{} lacks {line:?}", page.display()));
    let (head, rest) = old.split_once(&begin).ok_or_else(|| lacks(&begin))?;
    let (_, tail) = rest.split_once(&end).ok_or_else(|| lacks(&end))?;
    fs::write(
        page,
        [head, &begin, text.trim_end(), "\n", &end, tail].concat(),
    )
}

/// Returns the path of the data file `name`, which belongs to `page`.
pub(crate) fn data_path(page: &Path, name: &str) -> PathBuf {
    page.with_file_name("results").join(name)
}

/// Writes the data file `name`, which belongs to `page`.
pub(crate) fn write_data(page: &Path, name: &str, text: &str) -> io::Result<()> {
    fs::create_dir_all(page.with_file_name("results"))?;
    fs::write(data_path(page, name), text)
}

/// Formats a line of CSV. No cell may contain a quotation mark or a line break.
pub(crate) fn csv_line<'a>(cells: impl IntoIterator<Item = &'a String>) -> String {
    let quote = |cell: &String| match cell.contains(',') {
        true => format!("\"{cell}\""),
        false => cell.clone(),
    };
    Vec::from_iter(cells.into_iter().map(quote)).join(",") + "\n"
}

/// Describes the kernel, the CPUs and the versions of these Debian packages.
pub(crate) fn machine(packages: &[&str]) -> String {
    const MACHINE: &str = r#"cpu=$(grep -m1 'model name' /proc/cpuinfo | cut -d: -f2)
        printf 'Linux %s, %s x%s' "$(uname -r)" "$(nproc)" "$cpu"
        dpkg-query -W -f ', ${Package} ${Version}' "$@""#;
    let machine = Command::new("sh")
        .args(["-c", MACHINE, "sh"])
        .args(packages)
        .output()
        .unwrap();
    String::from_utf8_lossy(&machine.stdout).into_owned()
}

/// Formats a heading and a table. `columns` holds the column titles, separated by `|`.
pub(crate) fn table(heading: &str, columns: &str, rows: &[Vec<String>]) -> String {
    let rule = "|---".repeat(columns.split('|').count());
    let rows = rows.iter().map(|row| format!("| {} |\n", row.join(" | ")));
    format!(
        "{heading}\n\n| {columns} |\n{rule}|\n{}\n",
        rows.collect::<String>()
    )
}

/// Measurements, grouped into one table for each figure.
#[derive(Clone, Default, Serialize)]
pub(crate) struct Samples(Vec<Row>);

#[derive(Clone, Serialize)]
struct Row {
    figure: String,
    name: String,
    /// In ascending order.
    samples: Vec<f64>,
}

impl Samples {
    /// Adds a sample to the row `name` of the table `figure`.
    pub(crate) fn add(&mut self, figure: &str, name: &str, sample: f64) {
        eprintln!("  {figure}: {name}: {sample:.2}");
        let rows = &mut self.0;
        if let Some(row) = rows
            .iter_mut()
            .find(|row| row.figure == figure && row.name == name)
        {
            row.samples.push(sample);
            return row.samples.sort_by(f64::total_cmp);
        }
        let last = rows.iter().rposition(|row| row.figure == figure);
        let row = Row {
            figure: figure.to_owned(),
            name: name.to_owned(),
            samples: vec![sample],
        };
        rows.insert(last.map_or(rows.len(), |last| last + 1), row);
    }

    /// Summarises each row. `run` says when and where the samples were measured.
    pub(crate) fn summarize(&self, run: &str) -> Vec<Summary> {
        let figures = self.0.chunk_by(|one, other| one.figure == other.figure);
        figures
            .flat_map(|rows| summarize_figure(rows, run))
            .collect()
    }
}

/// The result of one row. Its numbers are kept as they are printed.
#[derive(Clone)]
pub(crate) struct Summary {
    pub(crate) figure: String,
    pub(crate) name: String,
    count: String,
    pub(crate) median: String,
    pub(crate) least: String,
    pub(crate) most: String,
    /// The median divided by that of the figure's first row, or empty if that is 0.
    ratio: String,
    pub(crate) run: String,
}

impl Summary {
    pub(crate) fn to_csv(&self) -> String {
        csv_line([
            &self.figure,
            &self.name,
            &self.count,
            &self.median,
            &self.least,
            &self.most,
            &self.ratio,
            &self.run,
        ])
    }

    /// Returns `None` if `line` has too few cells.
    pub(crate) fn from_csv(line: &str) -> Option<Self> {
        let mut is_quoted = false;
        let mut cells = line.split(|it: char| {
            is_quoted ^= it == '"';
            it == ',' && !is_quoted
        });
        let mut next = || Some(cells.next()?.trim_matches('"').to_owned());
        Some(Self {
            figure: next()?,
            name: next()?,
            count: next()?,
            median: next()?,
            least: next()?,
            most: next()?,
            ratio: next()?,
            run: next()?,
        })
    }
}

fn summarize_figure(rows: &[Row], run: &str) -> Vec<Summary> {
    let median = |row: &Row| row.samples[row.samples.len() / 2];
    let first = median(&rows[0]);
    let greatest = rows.iter().map(median).fold(0.0, f64::max);
    let digits = if (0.01..100.0).contains(&greatest) {
        2
    } else {
        0
    };
    let round = |value: f64| format!("{value:.digits$}");
    let summarize = |row: &Row| {
        let ratio = (first > 0.0).then(|| format!("{:.2}", median(row) / first));
        Summary {
            figure: row.figure.clone(),
            name: row.name.clone(),
            count: row.samples.len().to_string(),
            median: round(median(row)),
            least: round(row.samples[0]),
            most: round(row.samples[row.samples.len() - 1]),
            ratio: ratio.unwrap_or_default(),
            run: run.to_owned(),
        }
    };
    rows.iter().map(summarize).collect()
}

/// Formats one table for each figure.
pub(crate) fn tables(rows: &[Summary]) -> String {
    let cells = |row: &Summary| {
        let spread = format!("{} to {}", row.least, row.most);
        vec![
            row.name.clone(),
            row.median.clone(),
            spread,
            row.ratio.clone(),
        ]
    };
    let format_figure = |rows: &[Summary]| {
        let columns = format!("| median of {} | spread | ratio", rows[0].count);
        let cells: Vec<_> = rows.iter().map(cells).collect();
        table(&format!("### {}", rows[0].figure), &columns, &cells)
    };
    let figures = rows.chunk_by(|one, other| one.figure == other.figure);
    figures.map(format_figure).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_text_between_the_marks_is_replaced() {
        let page = tempfile::NamedTempFile::new().unwrap();
        let text = |it| format!("head\n<!-- a -->\n{it}\n<!-- end of a -->\ntail\n");
        fs::write(&page, text("old")).unwrap();
        write_between(page.path(), "a", "new\n\n").unwrap();
        assert!(write_between(page.path(), "b", "other").is_err());
        assert_eq!(fs::read_to_string(&page).unwrap(), text("new"));
    }
}

//! Formats results as Markdown.

use std::process::Command;

use serde::Serialize;

/// The length of the longest bar, in characters.
const BAR: u8 = 24;

/// A millisecond, in nanoseconds.
pub(crate) const MS: u64 = 1_000_000;

// Colours from Okabe and Ito's palette, which is safe for colour-blind readers.
pub(crate) const BLUE: &str = "#0072B2";
pub(crate) const ORANGE: &str = "#D55E00";

/// Fills in a page template. `packages` names the Debian packages whose versions the page lists.
pub(crate) fn page(template: &str, packages: &[&str], tables: &str) -> String {
    template
        .replace("{machine}", &machine(packages))
        .replace("{tables}", tables.trim_end())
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

    pub(crate) fn tables(&self) -> String {
        let figures = self.0.chunk_by(|one, other| one.figure == other.figure);
        figures.map(format_figure).collect()
    }
}

fn format_figure(rows: &[Row]) -> String {
    let median = |row: &Row| row.samples[row.samples.len() / 2];
    let (count, first) = (rows[0].samples.len(), median(&rows[0]));
    let greatest = rows.iter().map(median).fold(0.0, f64::max);
    let digits = if (0.01..100.0).contains(&greatest) {
        2
    } else {
        0
    };
    let cells = |row: &Row| {
        let (least, middle, most) = (
            row.samples[0],
            median(row),
            row.samples[row.samples.len() - 1],
        );
        let is_filled = |at: &u8| f64::from(*at) * greatest < middle * f64::from(BAR);
        let ratio = (first > 0.0).then(|| format!("{:.2}", middle / first));
        vec![
            row.name.clone(),
            format!("{middle:.digits$}"),
            format!("{least:.digits$} to {most:.digits$}"),
            ratio.unwrap_or_default(),
            "█".repeat((0..BAR).filter(is_filled).count()),
        ]
    };
    let columns = format!("| median of {count} | spread | ratio |");
    let cells: Vec<_> = rows.iter().map(cells).collect();
    table(&format!("### {}", rows[0].figure), &columns, &cells)
}

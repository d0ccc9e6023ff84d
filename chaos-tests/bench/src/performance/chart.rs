//! Draws the main tables of the page as SVG, one panel of bars each.

use chaos_tests::svg::{Anchor, Svg};

use super::connections::{CONNECT, RATE};
use super::ipvs::SYN_RATE;
use super::page::{Page, Row};
use super::{Part, UPLOAD};
use crate::report::{BLUE, ORANGE};
use crate::rig::{BRIDGE, DIRECT, NAT, ROUTING, TUNNEL};

// Sizes in pixels.
const LABELS: f64 = 140.0;
const BAR: f64 = 260.0;
const COLUMN: f64 = 470.0;
const ROW: f64 = 19.0;

const COLUMNS: [[(Part, &str); 2]; 2] = [
    [(Part::Connections, RATE), (Part::Connections, CONNECT)],
    [(Part::Bulk, UPLOAD), (Part::IpvsSyns, SYN_RATE)],
];

pub(super) fn draw(page: &Page) -> String {
    let (mut svg, mut height) = (Svg::default(), 0.0_f64);
    let title = "ATM (blue) beside other routers: a bar is the median, and a line the spread";
    svg.text((16.0, 24.0), Anchor::Start, "#000", title);
    for (left, panels) in [16.0, 16.0 + COLUMN].into_iter().zip(COLUMNS) {
        let mut y = 56.0;
        for (part, figure) in panels {
            let rows = page.rows(part, figure);
            let most = rows.iter().map(|row| row.most).fold(0.0, f64::max);
            svg.text((left, y), Anchor::Start, "#000", figure);
            for row in &rows {
                y += ROW;
                draw_row(&mut svg, (left + LABELS, y), row, BAR / most);
            }
            y += 2.0 * ROW;
        }
        height = height.max(y - ROW);
    }
    svg.finish(16.0 + 2.0 * COLUMN, height)
}

/// Draws a bar that starts at `x` and is centred on `y`. `scale` is in pixels per unit.
fn draw_row(svg: &mut Svg, (x, y): (f64, f64), row: &Row<'_>, scale: f64) {
    let is = |name: &str| row.name.starts_with(name);
    let fill = if is(DIRECT.name) || is(TUNNEL.name) || is(NAT.name) {
        BLUE
    } else if is(BRIDGE.name) || is(ROUTING.name) {
        "#888"
    } else {
        ORANGE
    };
    let (least, most) = (x + row.least * scale, x + row.most * scale);
    svg.text((x - 8.0, y + 4.0), Anchor::End, fill, row.name);
    svg.rect((x, y - 6.0), (row.median * scale, 12.0), fill, "");
    svg.line((least, y), (most, y), "#000", "");
    let median = row.median.to_string();
    svg.text((most + 6.0, y + 4.0), Anchor::Start, fill, &median);
}

//! Draws the ratios of CPU time on three members as an SVG bar chart.

use std::fmt::Write as _;

const WIDTH: f64 = 640.0;
const LABEL_WIDTH: f64 = 230.0;
/// Leaves space for the figure after the longest bar.
const BAR_WIDTH_MAX: f64 = WIDTH - LABEL_WIDTH - 50.0;
const TOP: f64 = 62.0;
const ROW_HEIGHT: f64 = 34.0;
const BAR_HEIGHT: f64 = 13.0;
const SERIES: [(&str, &str); 2] = [("mutual TLS", "#1f5fa8"), ("with authentication", "#86b3e0")];

/// Each series has a load's name and the ratio of etcd's CPU time to Holdfast's.
pub(crate) fn render(plain: &[(&str, f64)], authenticated: &[(&str, f64)]) -> String {
    let largest = plain
        .iter()
        .chain(authenticated)
        .fold(1.0, |largest, (_, ratio)| ratio.max(largest));
    let scale = BAR_WIDTH_MAX / largest;
    let bottom = TOP + plain.len() as f64 * ROW_HEIGHT;
    let mut svg = String::new();
    let mut line = |text: String| writeln!(svg, "{text}").expect("a string accepts text");
    line(format!(
        r#"<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {}" font-family="sans-serif" font-size="12">"#,
        bottom + 22.0
    ));
    line(r#"<rect width="100%" height="100%" fill="white"/>"#.to_owned());
    line(r#"<text x="10" y="22" font-size="14" font-weight="bold">CPU time of a call on three members: etcd 3.7 ÷ Holdfast</text>"#.to_owned());
    for (number, ((name, colour), ratios)) in SERIES.iter().zip([plain, authenticated]).enumerate() {
        let legend = LABEL_WIDTH + number as f64 * 110.0;
        line(format!(
            r#"<rect x="{legend}" y="36" width="12" height="12" fill="{colour}"/><text x="{}" y="46">{name}</text>"#,
            legend + 17.0
        ));
        for (load, ratio) in ratios {
            let Some(row) = plain.iter().position(|(name, _)| name == load) else {
                continue;
            };
            let (y, width) = (
                TOP + row as f64 * ROW_HEIGHT + number as f64 * (BAR_HEIGHT + 1.0),
                ratio * scale,
            );
            if number == 0 {
                line(format!(
                    r#"<text x="{}" y="{}" text-anchor="end">{load}</text>"#,
                    LABEL_WIDTH - 8.0,
                    y + 18.0
                ));
            }
            line(format!(
                r#"<rect x="{LABEL_WIDTH}" y="{y}" width="{width:.0}" height="{BAR_HEIGHT}" fill="{colour}"/><text x="{:.0}" y="{}">{ratio:.1}×</text>"#,
                LABEL_WIDTH + width + 5.0,
                y + 11.0
            ));
        }
    }
    let equal = LABEL_WIDTH + scale;
    line(format!(
        r#"<path d="M{equal:.0} {TOP}V{bottom}" stroke="black" stroke-dasharray="3"/><text x="{equal:.0}" y="{}" text-anchor="middle">equal</text></svg>"#,
        bottom + 14.0
    ));
    svg
}

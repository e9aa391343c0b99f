//! The subjects page: a group's matching messages, counted by subject. Counting reads all of these messages, so it has
//! a page of its own, which does not refresh automatically.

use std::sync::Arc;

use axum::extract::{Query, State};
use inbox_core::operators::SubjectCount;
use inbox_core::{Pending, Upkeep, input};
use maud::{Markup, html};
use serde::Deserialize;

use crate::app::App;
use crate::filter::Filter;
use crate::html::{Page, count, number, relative, short};
use crate::patience::with_long_timeout;
use crate::problem::Problem;

/// Maximum number of subjects to list.
const MAX_SUBJECTS: usize = 100;

#[derive(Deserialize)]
pub(crate) struct SubjectsQuery {
    #[serde(default)]
    group: String,
}

pub(crate) async fn subjects<S: Upkeep + Pending>(
    State(app): State<Arc<App<S>>>,
    Query(SubjectsQuery { group }): Query<SubjectsQuery>,
    Query(filter): Query<Filter>,
) -> Result<Page, Problem> {
    let (inbox, parsed) = (app.inbox_for(&group)?, filter.parse()?);
    let subjects = with_long_timeout(inbox.group_subjects(&parsed, MAX_SUBJECTS)).await?;
    let content = html! {
        h1 { "Messages by subject" }
        dl {
            dt { "Group" } dd { a href=(filter.link("group", &[("name", &group)])) { (group) } }
            (filter.description())
        }
        @if subjects.groups.is_empty() {
            p #empty .quiet { "No messages match." }
        } @else {
            table.groups {
                thead {
                    tr {
                        th scope="col" { "Subject" }
                        th.number scope="col" { "Messages" }
                        th.number scope="col" { "Oldest" }
                    }
                }
                tbody { @for subject in &subjects.groups { (row(subject, &group, &filter)) } }
            }
        }
        @if subjects.left_out > 0 {
            p { "Not shown here: " (count(subjects.left_out, "message")) " with other subjects. Use the filter to find them." }
        }
    };
    Ok(Page {
        live: false,
        ..Page::new(format!("Subjects of {group}"), content)
    })
}

fn row(counted: &SubjectCount, group: &str, filter: &Filter) -> Markup {
    let filter = Filter {
        subject: input::exact_subject(&counted.subject),
        ..filter.clone()
    };
    html! {
        tr {
            th scope="row" {
                // The filter cannot express an empty or oversized subject.
                @if filter.subject.is_empty() { span.quiet { "No subject" } }
                @else if filter.parse().is_err() { (short(&filter.subject)) }
                @else { a href=(filter.link("group", &[("name", group)])) { (short(&filter.subject)) } }
            }
            td.number { (number(counted.count)) }
            td.number { (relative(counted.oldest)) }
        }
    }
}

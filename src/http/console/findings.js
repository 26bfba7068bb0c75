// The findings of `shoal doctor`. A node words them in English, so each gets a translated headline.

import { h } from './dom.js';
import { t } from './texts.js';

/** The status that gives each severity its color. */
const STATUS = { critical: 'unhealthy', warning: 'suspect' };

/** Adds the number of problems to a summary of the members, and lets the worst one decide its status. */
export function withProblems({ text, status }, findings) {
  const [critical, warnings] = Object.keys(STATUS).map((wanted) => findings.filter(({ severity }) => severity === wanted).length);
  if (critical) text = t('withCritical', text, critical);
  if (warnings) text = t('withWarnings', text, warnings);
  if (critical) return { text, status: STATUS.critical };
  return { text, status: warnings && status === 'healthy' ? STATUS.warning : status };
}

/** Returns the problems as list items. */
export function problems(findings) {
  return findings.filter(({ severity }) => severity in STATUS).map((finding) => h('li', {},
    h('b', { 'data-status': STATUS[finding.severity] }, t(finding.severity, headline(finding))),
    h('span', { lang: 'en' }, sentence(finding.problem), ' ', h('i', {}, t('remedy', finding.remedy)))));
}

/** Returns what is only worth knowing, as list items. */
export function notes(findings) {
  return findings.filter(({ severity }) => severity === 'note').map(({ problem }) => h('li', { lang: 'en' }, problem));
}

function headline({ kind, subject }) {
  const isAboutCommand = ['refused', 'denied', 'failed'].includes(kind);
  return t(`finding_${kind}`, subject || t(isAboutCommand ? 'someCommand' : 'wholeCluster'));
}

const sentence = (text) => (/[.!?]$/.test(text) ? text : `${text}.`);

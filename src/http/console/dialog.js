// Modal dialogs.

import { $, h } from './dom.js';
import { t } from './texts.js';

/** Prompts for text, or for confirmation if there is no `input`. Resolves to the text or true, or to null if the user cancels. */
export function showDialog(text, yes, input) {
  const dialog = $('dialog');
  if (dialog.open) return Promise.resolve(null);
  const cancel = input ? null : h('button', { value: '', type: 'submit', formnovalidate: true }, t('cancel'));
  dialog.replaceChildren(h('form', { method: 'dialog' }, h('p', {}, text), input,
    h('button', { value: 'yes', class: input ? null : 'danger' }, yes), cancel));
  dialog.returnValue = '';
  dialog.showModal();
  (input ?? cancel).focus();
  return new Promise((done) => {
    dialog.addEventListener('close', () => done(dialog.returnValue === 'yes' ? input?.value ?? true : null), { once: true });
  });
}

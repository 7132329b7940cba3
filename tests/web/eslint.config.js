import js from '@eslint/js';

export default [
  js.configs.recommended,
  // TypeScript finds undefined names, and knows the globals.
  { rules: { 'no-undef': 'off', eqeqeq: 'error', 'prefer-const': 'error', 'no-var': 'error', 'no-eval': 'error' } },
];

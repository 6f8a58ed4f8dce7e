// This script runs before the page is rendered, so that the page does not flash in the wrong colours.
"use strict";
const theme = localStorage.getItem("holdfast-theme");
if (theme === "light" || theme === "dark") document.documentElement.dataset.theme = theme;

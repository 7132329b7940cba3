mod folders;
mod simulation;

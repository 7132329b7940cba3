mod crashes;
mod folders;
mod simulation;
